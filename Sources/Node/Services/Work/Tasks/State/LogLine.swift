import Engine
import JSON
import ServiceKit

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

    var scrubbedMessage: String { SecretScrubber.clean(message) }

    /// Returns a predicate that matches the events of one task's lines, without parsing their JSON.
    static func matcher(forTask id: Name) -> (RawSpan) -> Bool {
        // Quotes in the strings before `data` are escaped, so the first match is that field.
        let (key, start) = (Array(#","data":"#.utf8), Array(#"{"task_id":""#.utf8) + id.canonical + #"","#.utf8)
        return { event in
            event.withUnsafeBytes { bytes in
                bytes.firstRange(of: key).map { bytes[$0.upperBound...].starts(with: start) } ?? false
            }
        }
    }

    /// Like `matcher(forTask:)`, for the lines of one incarnation.
    static func matcher(forIncarnation incarnation: WorkIncarnation) -> (RawSpan) -> Bool {
        let lastMember = Array(JSONValue.object([incarnation.eventField]).encoded().dropFirst())
        return { event in event.withUnsafeBytes { $0.firstRange(of: lastMember) != nil } }
    }

    func publish(for state: TaskState, attempt: Int, by agent: Name, _ tx: inout Transaction) throws(NodeError) {
        try publish(
            execution: state.shownExecution.map { ($0, state.listedWorkflow ?? LogLine.unnamed) },
            postedTask: state.listedWorkflow == nil ? state.subject : nil,
            attempt: (state.id, attempt), incarnation: state.incarnation, by: agent,
            readers: state.readers.agents, &tx)
    }

    /// Publishes the line without its secrets. With `postedTask`, the grants for that task protect it.
    package func publish(
        execution: (id: Name, workflow: Name)?, postedTask: Name?, attempt: (task: Name, number: Int)? = nil,
        incarnation: WorkIncarnation?, id: UUID? = nil, by agent: Name?, readers: [Name], _ tx: inout Transaction
    ) throws(NodeError) {
        var fields: [(key: String, value: JSONValue)] =
            attempt.map { [("task_id", .name($0.task)), ("attempt", .number($0.number))] } ?? []
        fields.append(("message", .string(scrubbedMessage)))
        if let metadata { fields.append(("metadata", SecretScrubber.clean(metadata))) }
        if let incarnation { fields.append(incarnation.eventField) }
        try tx.publish(
            topic: Self.topic + (execution?.workflow ?? Self.unnamed).text, level.rawValue,
            source: agent ?? Name(tx.settings.name), correlation: execution?.id, id: id,
            subject: postedTask, readers: EventReaders(readers + [agent ?? ""]), as: .content,
            JSONValue.object(fields))
    }
}
