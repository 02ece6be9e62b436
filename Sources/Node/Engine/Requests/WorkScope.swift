import CRDT
import JSON

/// The `work task` grants of a worker that may not do every task.
///
/// A task's coordinator chooses among the workers at all nodes, and does not see their credentials. So the scope is a
/// part of the worker's session in `Presence`.
package struct WorkScope: Hashable, Sendable {
    /// The limit on the encoded grants, which every node keeps for each of the worker's connections.
    package static let maximumBytes = 16 << 10

    let grants: [Grant]

    /// `subject` is the id of a posted task, or the workflow of a step.
    package func includes(_ subject: Name) -> Bool {
        let name = subject.canonical
        let matching = grants.filter { $0.pattern.matches(name.span.bytes) }
        return !matching.isEmpty && !matching.contains(where: \.isDenial)
    }

    package var encoded: [UInt8] { grants.reduce(into: []) { $1.encode(into: &$0) } }
}

extension WorkScope {
    init(encoded bytes: RawSpan) throws(DecodeError) {
        var (cursor, grants) = (ByteCursor(bytes), [Grant]())
        while cursor.remaining > 0 { grants.append(try Grant(&cursor, bytes)) }
        self.init(grants: grants)
    }
}
