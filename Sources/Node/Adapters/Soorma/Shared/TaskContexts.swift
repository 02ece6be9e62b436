import Engine
import JSON

/// The contexts of tasks belong to the memory service. The event service reads them, too: it keeps the events of one
/// task's sub-tasks together.
extension DocumentKind {
    /// What a worker stores about a task while other agents work on its sub-tasks.
    package static let taskContext = DocumentKind(rawValue: "task-context")
}

extension DocumentIndex {
    /// Prefixes of the fields of a task's context that name its sub-tasks: a pending one and a finished one.
    package static let subTaskPrefixes: (pending: StaticString, done: StaticString) = ("sub/", "done/")

    /// Finds the contexts of tasks by the ids of their sub-tasks.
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
