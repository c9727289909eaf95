"""The modules that the workers of job queues load. Each reads the server's address when it is imported."""

import os


def double(number: int) -> int:
    """The job of all queues. It records each run in a file, so the count does not depend on the server."""
    with open(os.environ["APP_JOURNAL"], "a") as journal:
        journal.write(f"{number}\n")
    return 2 * number
