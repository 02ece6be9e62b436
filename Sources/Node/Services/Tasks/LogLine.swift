import Engine
import JSON
import Kit

/// A line of an agent's log. Lines are events, on one topic for each workflow.
package struct LogLine: JSONRecord {
    package enum Level: String, CaseIterable, Sendable { case debug, info, warn, error }

    var level = Level.info
    var message = ""
    var metadata: JSONValue?

    package static let fields: [JSONField<Self>] = [
        .required("message", \.message, .text(bytes: 1...65_536), "Secrets in it are removed."),
        .field("level", \.level, .choice), .ifSet("metadata", \.metadata, .json),
    ]

    package init() {}

    package static let topic = "hypha.logs."
    /// The workflow name for lines and executions that have none.
    package static let unnamed: Name = "agents"

    package var scrubbedMessage: String { LogScrubber.clean(message) }

    /// Publishes the line without its secrets.
    package func publish(
        execution: (id: Name, workflow: Name)?, postedTask: Name? = nil, id: UUID? = nil, by agent: Name?,
        _ tx: inout Transaction
    ) throws(NodeError) {
        var fields: [(key: String, value: JSONValue)] = [("message", .string(scrubbedMessage))]
        if let metadata { fields.append(("metadata", LogScrubber.clean(metadata))) }
        try tx.publish(
            topic: Self.topic + (execution?.workflow ?? Self.unnamed).text, level.rawValue,
            source: agent ?? Name(tx.settings.name), correlation: execution?.id, id: id, subject: postedTask,
            JSONValue.object(fields))
    }
}
