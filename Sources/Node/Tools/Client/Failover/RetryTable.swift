// Clients/generate_retry_tables.py writes this file from docs/reference/retries.md.

extension RetryRule {
    static let firstPause = Duration.milliseconds(50)
    static let longestPause = Duration.milliseconds(1_600)

    static let table: [String: RetryRule] = [
        "no connection": RetryRule(mayHaveRun: false, changesNode: true, wait: .backoff),
        "no response": RetryRule(mayHaveRun: true, changesNode: true, wait: .backoff),
        "unavailable": RetryRule(mayHaveRun: false, changesNode: true, wait: .backoff),
        "catching_up": RetryRule(mayHaveRun: false, changesNode: true, wait: .backoff),
        "clock_not_reached": RetryRule(mayHaveRun: false, changesNode: true, wait: .backoff),
        "no_majority": RetryRule(mayHaveRun: false, changesNode: true, wait: .backoff),
        "disk_full": RetryRule(mayHaveRun: false, changesNode: true, wait: .backoff),
        "request_timeout": RetryRule(mayHaveRun: false, changesNode: true, wait: .backoff),
        "outcome_unknown": RetryRule(mayHaveRun: true, changesNode: true, wait: .backoff),
        "ack_timeout": RetryRule(mayHaveRun: true, changesNode: false, wait: .backoff),
        "rate_limited": RetryRule(mayHaveRun: false, changesNode: false, wait: .retryAfter),
        "larger_than_rate_limit": RetryRule(mayHaveRun: false, changesNode: false, wait: .never),
        "blob_lost": RetryRule(mayHaveRun: false, changesNode: false, wait: .never),
        "no_reply": RetryRule(mayHaveRun: true, changesNode: false, wait: .never),
        "internal_error": RetryRule(mayHaveRun: true, changesNode: false, wait: .never),
        "unreadable_value": RetryRule(mayHaveRun: true, changesNode: false, wait: .never),
        "HTTP 502": RetryRule(mayHaveRun: true, changesNode: true, wait: .backoff),
        "HTTP 503": RetryRule(mayHaveRun: true, changesNode: true, wait: .backoff),
        "HTTP 504": RetryRule(mayHaveRun: true, changesNode: true, wait: .backoff),
        "HTTP 500": RetryRule(mayHaveRun: true, changesNode: false, wait: .never),
        "any other error": RetryRule(mayHaveRun: false, changesNode: false, wait: .never),
    ]
}
