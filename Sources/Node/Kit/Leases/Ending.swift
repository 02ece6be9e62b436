import CRDT
import JSON

/// One version of a grant. Each renewal under the same token is a new revision.
package struct GrantVersion: Comparable, Sendable {
    package let token: FencingToken
    let node: ReplicaID
    let revision: Int

    package static func < (a: Self, b: Self) -> Bool { (a.token, a.node, a.revision) < (b.token, b.node, b.revision) }
}

extension GrantVersion {
    package init?(_ value: JSONValue?) {
        guard let value, let token = FencingToken(value["token"]),
            let node = value["node"]?.string.flatMap({ ReplicaID(text: $0) })
        else { return nil }
        self.init(token: token, node: node, revision: value.revision)
    }

    package var members: [(key: String, value: JSONValue)] {
        [("token", .number(token.rawValue)), ("node", .string(node.description)), ("revision", .number(revision))]
    }
}

/// Marks a decision that grants nothing: an expiry, a release, a failure, or the end of a pause.
///
/// An ending ranks directly after the version of the grant that its writer had read, whatever its own token is. So it
/// never overrules a renewal or a grant that was made concurrently, on the other side of a partition.
package struct Ending: Equatable, Sendable {
    /// Nil if nothing was granted before.
    let grant: GrantVersion?
    /// Whether it is about strict work and its writer had no majority. Then it voids no proposal.
    let lacksMajority: Bool

    /// The ending that follows the decision that counts.
    package init(after decision: (some FencedDecision)?, lacksMajority: Bool) {
        (grant, self.lacksMajority) = (decision?.grant, lacksMajority)
    }

    /// Reads the field `ends` of a decision.
    package init?(_ value: JSONValue?) {
        guard let value, case .object = value else { return nil }
        lacksMajority = value["minority"] == .bool(true)
        grant = GrantVersion(value)
    }

    package var json: JSONValue {
        var fields: [(key: String, value: JSONValue)] = lacksMajority ? [("minority", .bool(true))] : []
        if let grant { fields += grant.members }
        return .object(fields)
    }
}

extension JSONValue {
    /// The field `revision` of a stored decision; 0 if it has none.
    package var revision: Int { Int(min(self["revision"]?.whole ?? 0, 1 << 52)) }
}
