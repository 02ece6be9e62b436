import Engine
import JSON

/// Task contexts belong to the memory service. The event service also reads them, to route the events of one task's
/// sub-tasks to the same client.
extension DocumentKind {
    /// A worker's stored state for a task while other agents work on its sub-tasks.
    package static let taskContext = DocumentKind(rawValue: "task-context")
}

extension DocumentIndex {
    /// The field name prefixes of pending and finished sub-tasks in a task context.
    package static let subTaskPrefixes: (pending: StaticString, done: StaticString) = ("sub/", "done/")

    /// An index of task contexts by sub-task id.
    package static func taskContexts() -> DocumentIndex {
        DocumentIndex(.taskContext) { _, field, _, terms in
            for prefix in [subTaskPrefixes.pending, subTaskPrefixes.done] where field.starts(with: prefix) {
                terms.insert(Name(bytes: field.extracting(prefix.utf8CodeUnitCount..<field.byteCount).array))
            }
        }
    }
}

extension RawSpan {
    package func starts(with text: StaticString) -> Bool {
        byteCount >= text.utf8CodeUnitCount && extracting(0..<text.utf8CodeUnitCount).isEqual(to: text)
    }

    package func isEqual(to text: StaticString) -> Bool {
        withUnsafeBytes { $0.elementsEqual(UnsafeBufferPointer(start: text.utf8Start, count: text.utf8CodeUnitCount)) }
    }
}
