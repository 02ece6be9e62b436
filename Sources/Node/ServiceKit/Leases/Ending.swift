import CRDT
import JSON

/// One version of a grant. Each renewal under the same token is a new revision.
package struct GrantVersion: JSONRecord, Comparable {
    package private(set) var token = FencingToken.lowest
    private(set) var node = ReplicaID(0)
    private(set) var revision = 0

    package static let fields: [JSONField<Self>] = [
        .required("token", \.token, .record), .required("node", \.node, .replica),
        .field("revision", \.revision, .revision),
    ]

    package init() {}

    init(token: FencingToken, node: ReplicaID, revision: Int) {
        (self.token, self.node, self.revision) = (token, node, revision)
    }

    package static func < (a: Self, b: Self) -> Bool { (a.token, a.node, a.revision) < (b.token, b.node, b.revision) }
}

/// Marks a decision that ends a grant instead of making one: an expiry, a release, a failure, or the end of a pause.
///
/// An ending ranks directly after the version of the grant that its writer had read, regardless of its own token. So it
/// never overrules a renewal or a grant that was made concurrently on the other side of a partition.
package struct Ending: Equatable, Sendable {
    /// The grant that is ended; nil if there was none.
    let grant: GrantVersion?
    /// Whether this ending was written without a majority, for work that requires one (strict work). Such an ending
    /// does not invalidate another node's proposed grant, because that node may have the majority.
    let lacksMajority: Bool

    /// Creates an ending for the grant of `decision`, which is the decision that currently wins.
    package init(after decision: (some FencedDecision)?, lacksMajority: Bool) {
        (grant, self.lacksMajority) = (decision?.grant, lacksMajority)
    }

    fileprivate init(grant: GrantVersion?, lacksMajority: Bool) {
        (self.grant, self.lacksMajority) = (grant, lacksMajority)
    }
}

extension Ending: JSONRepresentable {
    private struct Shape: JSONRecord {
        var lacksMajority = false
        var token: FencingToken?
        var node: ReplicaID?
        var revision: Int?

        static let fields: [JSONField<Self>] = [
            .field("minority", \.lacksMajority, .bool).omitting(json: "false"),
            .field("token", \.token, .optional(.record)).omittingNull,
            .field("node", \.node, .optional(.replica)).omittingNull,
            .field("revision", \.revision, .optional(.revision)).omittingNull,
        ]
    }

    package static let jsonType = Shape.jsonType.converting { shape in
        var grant: GrantVersion?
        if let token = shape.token, let node = shape.node {
            grant = GrantVersion(token: token, node: node, revision: shape.revision ?? 0)
        }
        return Ending(grant: grant, lacksMajority: shape.lacksMajority)
    } write: {
        Shape(
            lacksMajority: $0.lacksMajority, token: $0.grant?.token, node: $0.grant?.node, revision: $0.grant?.revision)
    }
}

extension JSONType<Int> {
    /// The revision of a stored decision.
    package static let revision = integer(0...1 << 52)
}
