import Engine
import JSON
import ServiceKit

/// Relates events to the task or execution that they report on, so that they can be deleted with it.
extension Workflows {
    package static let workKinds = [DocumentKind.execution, .task]
    /// The patterns of the topics for log lines, and for the events, input and output of tasks and executions.
    package static let workTopics = [
        Executions.logTopic + ">", Executions.executionTopic + ">", TaskEvent.topic, TaskEvent.topic + ".>",
    ]

    /// The document of the work that an event on `workTopics` belongs to; nil for any other event.
    package static func document(reportedBy event: EventView, _ json: RawSpan) -> String? {
        guard event.kind == .bus, let topic = Name(canonical: json.extracting(event.address))?.text else { return nil }
        let id = event.correlation.isEmpty ? nil : Name(canonical: json.extracting(event.correlation))
        if topic == TaskEvent.topic || topic.hasPrefix(TaskEvent.topic + ".") {
            return id.map { WorkID(holding: $0).document }
        }
        guard topic.hasPrefix(Executions.logTopic) || topic.hasPrefix(Executions.executionTopic) else { return nil }
        if let id { return DocumentKind.execution.name(id) }
        return (try? JSONValue(json.array))?["data"]?["task_id"]?.string.map { WorkID(holding: Name($0)).document }
    }
}
