from collections.abc import Callable
from datetime import datetime
from email.utils import parsedate_to_datetime

# A parser raises ValueError if it cannot read the text.
Parser = Callable[[str], datetime]

PARSERS: dict[str, Parser] = {
    "iso": datetime.fromisoformat,
    "email": parsedate_to_datetime,
    "month-first": lambda text: datetime.strptime(text, "%m/%d/%Y"),
    "day-first": lambda text: datetime.strptime(text, "%d/%m/%Y"),
}


def is_right(parser: Parser, record: str) -> bool:
    """Whether the parsed date falls on the record's weekday. The parser does not see the weekday."""
    weekday, _, text = record.partition(" ")
    try:
        return parser(text).strftime("%a") == weekday
    except ValueError:
        return False
