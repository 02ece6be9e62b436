import CRDT
import JSON

/// The `work task` and `work capability` grants of a worker that may not do every task. A kind of which the scope has no
/// grant is not restricted.
///
/// A task's coordinator chooses among the workers at all nodes, and does not see their credentials. So the scope is a
/// part of the worker's session in `Presence`.
package struct WorkScope: Hashable, Sendable {
    /// The limit on the encoded grants, which every node keeps for each of the worker's connections.
    package static let maximumBytes = 16 << 10

    private let grants: [Grant]

    /// Nil if the grants restrict nothing.
    init?(grants: [Grant]) {
        guard !grants.isEmpty else { return nil }
        self.grants = grants
    }

    /// The part of the scope for one kind; nil if that kind is not restricted.
    package func only(_ kind: Grant.Kind) -> WorkScope? { WorkScope(grants: grants.filter { $0.kind == kind }) }

    /// `subject` is the id of a posted task, or the workflow of a step.
    package func includes(_ subject: Name) -> Bool { includes(.task, subject) }

    /// Whether a grant matches the name or one of the `broader` names, and no denial matches the name.
    func includes(_ kind: Grant.Kind, _ name: Name, or broader: @autoclosure () -> [Name] = []) -> Bool {
        func matching(_ name: Name) -> [Grant] {
            let text = (kind == .capability ? CapabilityGrant.pattern(for: name) : name).canonical
            return grants.filter { $0.kind == kind && $0.pattern.matches(text.span.bytes) }
        }
        guard grants.contains(where: { $0.kind == kind }) else { return true }
        let own = matching(name)
        guard own.isEmpty else { return !own.contains(where: \.isDenial) }
        return broader().contains { includes(kind, $0) }
    }

    package var encoded: [UInt8] { grants.reduce(into: []) { $1.encode(into: &$0) } }
}

extension WorkScope {
    init(encoded bytes: RawSpan) throws(DecodeError) {
        var (cursor, grants) = (ByteCursor(bytes), [Grant]())
        while cursor.remaining > 0 { grants.append(try Grant(&cursor, bytes)) }
        self.grants = grants
    }
}
