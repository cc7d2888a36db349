"""Format counts with the correct singular or plural form."""

_SINGULAR = {"are": "is", "were": "was"}


def count(number: int, noun: str, verb: str = "") -> str:
    """Return a phrase such as "1 item is" or "2 items are". Pass the verb in the plural."""
    words = [str(number), noun if number == 1 else f"{noun}s"]
    if verb:
        words.append(_SINGULAR.get(verb, verb) if number == 1 else verb)
    return " ".join(words)
