# Shortcuts for common development tasks. See CONTRIBUTING.md.

# Run all CI checks.
check:
    .ci/run

# Run the named CI steps, which are listed at the top of .ci/run.
step +names:
    .ci/run {{names}}

# Check formatting, types, import layers and the documentation.
lint:
    .ci/run lint

# Format the Python and C code.
format:
    ruff check --fix .
    ruff format .
    git ls-files -z '*.c' '*.h' | xargs -0 clang-format -i

# Run the C tests under sanitizers.
native:
    make -C tests/native check

# Build the package with assertions and install it into the active environment.
install:
    pip install ".[test]" --config-settings cmake.build-type=Debug

# Run pytest with the given arguments.
test *arguments:
    pytest {{arguments}}

# Build the documentation in build/site. Requires the "docs" extra.
site:
    sphinx-build -W --keep-going docs build/site

# Run the SIGKILL stress test, for example: just storm --seconds 3600 --seed 7
storm *arguments:
    stress/run.sh {{arguments}}

# Run the benchmarks. Requires an idle machine, a release build and the "bench" extra.
bench *arguments:
    python benchmarks/run_all.py {{arguments}}
