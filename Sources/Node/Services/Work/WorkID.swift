import CRDT
import Engine
import JSON
import ServiceKit

/// The document of a unit of work: a posted task, or an execution with the tasks of its steps.
///
/// A document has one coordinator, and is replicated, moved to the disk and deleted as a whole. Its tasks may call further
/// executions, so each is the root of a tree.
typealias WorkID = DocumentID

extension WorkID {
    /// The document that stores the decisions about a task.
    init(holding task: Name) { self = task.executionAndPart.map { .execution($0.execution) } ?? .task(task) }

    static func task(_ id: Name) -> Self { Self(kind: .task, key: id) }
    static func execution(_ id: Name) -> Self { Self(kind: .execution, key: id) }

    var document: String { kind.name(key) }

    /// The key under which `ExecutionIndex` lists its children. No execution can have an id like `task/ID`.
    var treeKey: Name { kind == .task ? "task/\(key)" : key }

    /// For messages.
    var shown: String { "\(kind.rawValue) \(key.shown)" }

    /// Whether it has ended, and only its summary is in memory. It takes constant time.
    func isMoved(_ tx: borrowing Transaction) -> Bool {
        tx.documents.fieldCount(of: document) == 1 && (try? MovedDetails(of: document, tx)) != nil
    }
}

extension Name {
    /// Whether a task's id is that of a step, `<execution>:<part>`. The id of a posted task has no colon.
    package var isStep: Bool { text.utf8.contains(UInt8(ascii: ":")) }

    /// Nil unless `isStep`.
    var executionAndPart: (execution: Name, part: String)? {
        guard let colon = text.utf8.firstIndex(of: UInt8(ascii: ":")) else { return nil }
        let (execution, part) = (text.utf8[..<colon], text.utf8[text.utf8.index(after: colon)...])
        return (Name(String(Substring(execution))), String(Substring(part)))
    }

    /// The id of work as a segment of a topic: cut to fit, and with `_` for characters that a segment cannot have. Events
    /// have the exact id as their `correlation_id`.
    var topicSegment: String {
        let valid = bytes.map { (0x21...0x7e).contains($0) && !".*>".utf8.contains($0) ? $0 : UInt8(ascii: "_") }
        return String(decoding: valid.prefix(1_000), as: UTF8.self)
    }
}

extension Transaction {
    /// The node that decides about a document, by preference the one that has created it.
    func coordinator(of document: String) -> ReplicaID {
        cluster.coordinator(of: document, preferred: documents.created(document)?.replica)
    }

    /// Whether this node is the coordinator of a document that exists.
    func coordinates(_ document: String) -> Bool {
        documents.created(document) != nil && coordinator(of: document) == cluster.me
    }
}
