"""Writes a year of records to inbox/SOURCE.txt. A record is a weekday and a date, such as `Wed 03/04/2026`.

python feed.py                   # the four sources below
python feed.py SOURCE FORMAT...  # one source, which alternates between these formats of strftime
"""

import sys
from datetime import datetime, timedelta
from itertools import cycle
from pathlib import Path

SOURCES = {
    "logs": ["%Y-%m-%dT%H:%M:%S"],
    "mail": ["%d %b %Y %H:%M:%S +0000"],
    "boston": ["%m/%d/%Y"],
    "london": ["%d/%m/%Y"],
}


def records(formats: list[str]) -> list[str]:
    days = [datetime(2026, 1, 1, 9, 30) + timedelta(days=number) for number in range(365)]
    return [day.strftime(f"%a {pattern}") for day, pattern in zip(days, cycle(formats))]


def write(source: str, formats: list[str]) -> None:
    # Agents may be reading the file, so replace it in one step.
    draft = Path("inbox", f"{source}.new")
    draft.parent.mkdir(exist_ok=True)
    draft.write_text("".join(f"{record}\n" for record in records(formats)))
    draft.replace(draft.with_suffix(".txt"))


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            for source, formats in SOURCES.items():
                write(source, formats)
        case [source, *formats] if formats:
            write(source, formats)
        case _:
            sys.exit(__doc__)
