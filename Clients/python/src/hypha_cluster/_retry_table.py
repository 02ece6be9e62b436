"""Clients/generate_retry_tables.py writes this file from docs/reference/retries.md."""

#: In seconds.
FIRST_PAUSE, LONGEST_PAUSE = 0.05, 1.6

#: Whether the request may have run, whether to change node, and how to wait.
RETRY_TABLE = {
    "no connection": (False, True, "backoff"),
    "no response": (True, True, "backoff"),
    "unavailable": (False, True, "backoff"),
    "catching_up": (False, True, "backoff"),
    "clock_not_reached": (False, True, "backoff"),
    "no_majority": (False, True, "backoff"),
    "disk_full": (False, True, "backoff"),
    "request_timeout": (False, True, "backoff"),
    "outcome_unknown": (True, True, "backoff"),
    "ack_timeout": (True, False, "backoff"),
    "rate_limited": (False, False, "retryAfter"),
    "larger_than_rate_limit": (False, False, "never"),
    "blob_lost": (False, False, "never"),
    "no_reply": (True, False, "never"),
    "internal_error": (True, False, "never"),
    "unreadable_value": (True, False, "never"),
    "HTTP 502": (True, True, "backoff"),
    "HTTP 503": (True, True, "backoff"),
    "HTTP 504": (True, True, "backoff"),
    "HTTP 500": (True, False, "never"),
    "any other error": (False, False, "never"),
}
