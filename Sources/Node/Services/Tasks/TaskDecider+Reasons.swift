import JSON

extension TaskDecider {
    /// Every failure of a task, a step or an undo passes through here, whichever protocol has reported it. Events,
    /// executions and traces copy the stored reason, so none of them has its secrets.
    static func storedReason(_ reason: String) -> String {
        String(decoding: SecretScrubber.clean(reason).utf8.prefix(Name.maximumBytes), as: UTF8.self)
    }
}
