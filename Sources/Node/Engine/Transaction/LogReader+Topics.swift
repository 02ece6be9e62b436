import JSON

extension LogReader {
    /// The grant that a reader lacks for a topic on which nodes report; nil if it lacks none.
    package func missingGrant(toRead topic: Name, _ reader: Caller) -> String? {
        engine.missingGrant(toRead: topic.text, reader)
    }
}
