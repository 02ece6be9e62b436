import CRDT
import Engine
import JSON

/// What one node last decided about something that one agent holds at a time. Each node writes its decisions into a field of
/// its own, so the sides of a partition overwrite nothing. The decision with the highest token counts.
///
/// Strict work is granted in two phases, as a value is chosen in Paxos (Lamport, "Paxos Made Simple", 2001, section 2.2).
/// The coordinator first writes the grant as a *proposal*, which blocks other agents and is not delivered yet. Once a
/// majority has stored it, the coordinator confirms it. A successor that finds a proposal must assume that it was
/// confirmed on the other side of a partition, so it confirms it for the same agent. A proposal does not expire, and
/// the time of the grant begins with its confirmation.
package protocol FencedDecision: Sendable {
    /// Who decided.
    var node: ReplicaID { get }
    var token: FencingToken { get }
    /// For each other node, the token of its last decision that this one took into account. A node that granted a higher token
    /// did so on the other side of a partition.
    var seen: SeenTokens { get }
    /// Whether this grant still waits for its confirmation.
    var isProposal: Bool { get }
    /// Whether somebody holds something by this decision.
    func holds(at nowMs: UInt64) -> Bool
}

extension ClusterView {
    /// The field in which this node writes a decision of `node`: `<prefix><node>`, followed by `/<log>` unless the log has
    /// the node's id. Each log has its own field, so a disk image cannot overwrite a higher token of its original.
    package func decisionField(_ prefix: String, of node: ReplicaID) -> String {
        prefix + node.description + (log == node ? "" : "/\(log)")
    }
}

/// A node's last decision, as a document has it.
package struct StoredDecision: Sendable {
    package let node: ReplicaID
    package let field: DocumentMap.Field
    package let value: JSONValue
    fileprivate let token: FencingToken
}

extension [DocumentMap.Field] {
    /// The last decision of each node in the fields that `decisionField` names. It has the highest token, and among those
    /// the latest stamp.
    package func decisions(_ prefix: String) -> [StoredDecision] {
        var found: [StoredDecision] = []
        for field in self where field.name.utf8.starts(with: prefix.utf8) {
            let id = field.name.utf8.dropFirst(prefix.utf8.count).prefix { $0 != UInt8(ascii: "/") }
            guard let node = ReplicaID(text: String(decoding: id, as: UTF8.self)),
                let value = try? JSONValue(field.value), let token = FencingToken(value["token"])
            else { continue }
            let decision = StoredDecision(node: node, field: field, value: value, token: token)
            if let at = found.firstIndex(where: { $0.node == node }) {
                if (found[at].token, found[at].field.stamp) < (token, field.stamp) { found[at] = decision }
            } else {
                found.append(decision)
            }
        }
        return found
    }
}

extension Engine {
    /// Whether a majority has stored the last decision of a node.
    package mutating func isStoredByMajority(
        decisionOf node: ReplicaID, _ prefix: String, of kind: DocumentKind, _ key: String, _ reaction: inout Reaction
    ) -> Bool {
        let fields = documents.fields(of: kind.name(key), prefix: prefix + node.description)
        guard let decision = fields.decisions(prefix).first else { return false }
        return isStoredByMajority(decision.field.name, of: kind, key, &reaction)
    }
}

/// For each node, the token of its last decision that another decision took into account.
package struct SeenTokens: Equatable, Sendable {
    private var tokens: [ReplicaID: FencingToken] = [:]

    package init() {}

    /// What a document says: an object of tokens by node.
    package init(_ value: JSONValue?) {
        guard case .object(let members)? = value else { return }
        for (key, value) in members {
            if let node = ReplicaID(text: key), let token = FencingToken(value) { tokens[node] = token }
        }
    }

    package subscript(node: ReplicaID) -> FencingToken? {
        get { tokens[node] }
        set { tokens[node] = newValue }
    }

    package var json: JSONValue {
        .object(tokens.sorted { $0.key < $1.key }.map { ($0.key.description, .number($0.value.rawValue)) })
    }
}

extension Array where Element: FencedDecision {
    /// The decision that counts: the one with the highest token; of two that are equal, the higher node's.
    ///
    /// A proposal does not count if another node has decided in its term or a later one. That node has taken over without
    /// knowing it, so no majority had stored it, and it was never confirmed.
    package var highest: Element? {
        lazy.filter { !$0.isProposal || !hasRival(of: $0.node, term: $0.token.term) }
            .max { ($0.token, $0.node) < ($1.token, $1.node) }
    }

    private func hasRival(of node: ReplicaID, term: Int) -> Bool {
        contains { $0.node != node && !$0.isProposal && $0.token.term >= term }
    }

    /// The token for a proposal of `me`: the given one, or the first of the next term if another node has used its term.
    package func proposalToken(_ token: FencingToken, by me: ReplicaID) -> FencingToken {
        hasRival(of: me, term: token.term) ? token.firstOfNextTerm : token
    }

    /// Decisions by which an agent holds something although another decision counts, which was made without knowing of
    /// them: on the other side of a partition.
    package func superseded(at nowMs: UInt64) -> [Element] {
        guard let highest else { return [] }
        return filter { decision in
            guard decision.node != highest.node, !decision.isProposal, decision.holds(at: nowMs) else { return false }
            return highest.seen[decision.node].map { $0 < decision.token } ?? true
        }
    }

    /// What a decision that `me` makes now takes account of: all decisions but those that are superseded and not yet
    /// revoked.
    package func seen(by me: ReplicaID, at nowMs: UInt64) -> SeenTokens {
        let open = Set(superseded(at: nowMs).map(\.node))
        let before = highest?.seen
        var seen = SeenTokens()
        for decision in self where decision.node != me {
            seen[decision.node] = open.contains(decision.node) ? before?[decision.node] : decision.token
        }
        return seen
    }
}
