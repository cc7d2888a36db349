"""The Django project that pool_storm.py runs. POOL_STORM names the storm's directory."""
