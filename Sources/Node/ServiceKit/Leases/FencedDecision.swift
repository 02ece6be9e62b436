import CRDT
import Engine
import JSON

/// One node's latest decision about a resource that only one agent may hold at a time. Each node writes its decisions
/// into a field of its own, so the sides of a partition overwrite nothing. The grant with the highest token wins, or
/// its `Ending`.
///
/// *Strict* work must never have two holders, even in a partition. It is granted in two phases, as a value is chosen in
/// Paxos (Lamport, "Paxos Made Simple", 2001, section 2.2). The coordinator first writes the grant as a *proposal*,
/// which blocks other agents and is not delivered yet. Once a majority has stored it, the coordinator confirms it. A
/// successor that finds a proposal must assume that it was confirmed on the other side of a partition, so it grants to
/// the same agent. A proposal does not expire; the grant's lease starts at its confirmation.
///
/// The time of a decision serves as its ballot. Coordinators hold the majority's lease one after the other, with seconds
/// in between, so of two proposals that have not seen each other only the later one can have been confirmed. A
/// coordinator that has lost the lease in between therefore proposes again before it confirms (`mayConfirm`).
/// `StrictLeaseSearch` tests these rules exhaustively.
package protocol FencedDecision: Sendable {
    /// The deciding node.
    var node: ReplicaID { get }
    var token: FencingToken { get }
    /// The current or last holder of the grant.
    var agent: Name { get }
    /// When this was decided, in milliseconds since the Unix epoch.
    var atMs: UInt64 { get }
    /// Rises with each renewal under the same token.
    var revision: Int { get }
    /// Set if this decision ends a grant, for example by expiry or release. It then ranks directly after that grant. If
    /// nil, the decision ranks by its own token.
    var ending: Ending? { get }
    /// For each other node, the token of its latest decision that was known when this decision was made. If that node
    /// has granted a higher token, it did so concurrently, on the other side of a partition.
    var seen: SeenTokens { get }
    /// Whether this grant still waits for its confirmation.
    var isProposal: Bool { get }
    /// The last proposed grant that the deciding node has confirmed, in this decision or an earlier one. A grant is
    /// confirmed only after a majority has stored it, so a decision that has not seen it is treated as older.
    var confirmed: GrantVersion? { get }
    /// Whether a client has ended the work for good, by cancelling it or by reporting its last failure. That outranks every concurrent grant.
    var isFinal: Bool { get }
    /// Whether this decision gives an agent a grant that is valid at `nowMs`.
    func holds(at nowMs: UInt64) -> Bool
}

extension FencedDecision {
    package var revision: Int { 0 }
    package var ending: Ending? { nil }
    package var confirmed: GrantVersion? { nil }
    package var isFinal: Bool { false }

    /// The grant that this decision makes or ends; nil for an ending that no grant precedes.
    package var grant: GrantVersion? {
        guard let ending else { return GrantVersion(token: token, node: node, revision: revision) }
        return ending.grant
    }

    fileprivate func hasSeen(_ node: ReplicaID, _ token: FencingToken, revision: Int) -> Bool {
        seen[node].map { ($0, seen.revisions[node] ?? 0) >= (token, revision) } ?? false
    }

    /// Whether this decision was made without seeing the last proposal that `other`'s node has confirmed.
    fileprivate func predates(confirmationOf other: Self) -> Bool {
        guard other.node != node, let confirmed = other.confirmed else { return false }
        return !hasSeen(other.node, confirmed.token, revision: confirmed.revision)
    }

    /// Whether this decision shows that another node has had the majority since `proposal` was made. The clocks decide
    /// that only if the logs do not.
    fileprivate func overtakes(_ proposal: Self) -> Bool {
        guard node != proposal.node, ending?.lacksMajority != true, !predates(confirmationOf: proposal),
            !proposal.hasSeen(node, token, revision: revision)
        else { return false }
        return hasSeen(proposal.node, proposal.token, revision: proposal.revision)
            || (atMs, token, node) > (proposal.atMs, proposal.token, proposal.node)
    }

    fileprivate func ranks(before other: Self) -> Bool {
        guard isFinal == other.isFinal else { return other.isFinal }
        guard grant != other.grant else { return (token, node) < (other.token, other.node) }
        guard let theirs = other.grant else { return false }
        return grant.map { $0 < theirs } ?? true
    }
}

extension ClusterView {
    /// Whether this node may confirm a proposal that a majority has stored: it has made the proposal itself, and has held
    /// the majority's lease ever since. Otherwise another node may have made a later one that this node has not seen,
    /// so it must propose the grant again. Raft has the same rule for entries of earlier terms (section 5.4.2).
    package func mayConfirm(_ proposal: some FencedDecision) -> Bool {
        proposal.node == me && proposal.atMs >= majoritySinceMs
    }

    /// The field in which this node writes a decision of `node`: `<prefix><node>`, followed by `/<log>` unless the log
    /// has the node's id. Each log has its own field, so a node that was started from a disk image cannot overwrite a
    /// higher token of the original.
    package func decisionField(_ prefix: String, of node: ReplicaID) -> String {
        prefix + node.description + (log == node ? "" : "/\(log)")
    }
}

extension Table where Value: FencedDecision {
    /// The last decision of each node in the fields that `decisionField` names. It has the highest token, and among
    /// those the highest revision and the latest stamp. `node` comes from the name of the field.
    package func decisions(in fields: [DocumentMap.Field]) throws(NodeError) -> [(node: ReplicaID, entry: Entry)] {
        func rank(_ entry: Entry) -> (FencingToken, Int, HybridTimestamp) {
            (entry.value.token, entry.value.revision, entry.field.stamp)
        }
        var found: [(node: ReplicaID, entry: Entry)] = []
        for entry in try entries(in: fields) {
            let id = Name(bytes: entry.key.text.utf8.prefix { $0 != UInt8(ascii: "/") })
            guard let node = ReplicaID(text: id.text) else { continue }
            if let at = found.firstIndex(where: { $0.node == node }) {
                if rank(found[at].entry) < rank(entry) { found[at].entry = entry }
            } else {
                found.append((node, entry))
            }
        }
        return found
    }

    /// Whether a majority has stored the last decision of a node in a document.
    package func isStoredByMajority(
        decisionOf node: ReplicaID, in id: Name, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let fields = tx.documents.fields(of: kind.name(id), prefix: prefix + node.description)
        guard let decision = try decisions(in: fields).first else { return false }
        return tx.cluster.isStored(decision.entry.field.name, of: kind, id, by: .majority)
    }
}

/// For each node, the token and revision of its last decision that another decision took into account.
package struct SeenTokens: Equatable, Sendable {
    private var tokens: [ReplicaID: FencingToken] = [:]
    /// Only revisions above 0 are stored.
    fileprivate var revisions: [ReplicaID: Int] = [:]

    package init() {}

    package subscript(node: ReplicaID) -> FencingToken? {
        get { tokens[node] }
        set { tokens[node] = newValue }
    }
}

extension SeenTokens: JSONRepresentable {
    private struct Revised: JSONRecord {
        var token = FencingToken.lowest
        var revision = 0

        static let fields: [JSONField<Self>] = [
            .required("token", \.token, .record), .field("revision", \.revision, .revision),
        ]
    }

    /// An object that has, for each node, a token or `{token, revision}`.
    package static let jsonType = JSONType<[Name: Either<FencingToken, Revised>]>.map(of: .record).converting { all in
        var seen = SeenTokens()
        for (key, value) in all {
            guard let node = ReplicaID(text: key.text) else { throw NodeError.invalid("expected ids of nodes as keys") }
            switch value {
            case .first(let token): seen[node] = token
            case .second(let revised):
                (seen[node], seen.revisions[node]) = (revised.token, revised.revision > 0 ? revised.revision : nil)
            }
        }
        return seen
    } write: { (seen: SeenTokens) in
        seen.tokens.reduce(into: [:]) { all, entry in
            let revised = seen.revisions[entry.key].map { Revised(token: entry.value, revision: $0) }
            all["\(entry.key)"] = revised.map { .second($0) } ?? .first(entry.value)
        }
    }
}

extension Array where Element: FencedDecision {
    /// The winning decision: the last revision of the grant with the highest token, or an ending of that revision. The
    /// higher node id breaks ties.
    package var highest: Element? {
        var highest: Element?
        for decision in self where !isVoid(decision) && highest?.ranks(before: decision) != false { highest = decision }
        return highest
    }

    /// The highest token in use, which a new one must exceed. It may belong to a losing decision.
    package var lastToken: (token: FencingToken, node: ReplicaID)? {
        map { (token: $0.token, node: $0.node) }.max { $0 < $1 }
    }

    /// Whether a decision is a proposed grant that must be ignored, or the ending of one.
    ///
    /// A proposal is void if another node has proceeded with a majority: that node has either decided later, or
    /// confirmed a proposal of its own that this one has not seen. Had a majority stored the proposal, that node would
    /// have adopted it.
    private func isVoid(_ decision: Element) -> Bool {
        guard decision.isProposal else { return endsProposal(decision) && hasMissedGrant(decision) }
        return hasRival(decision) || contains { decision.predates(confirmationOf: $0) }
    }

    /// Whether a decision ends a grant that is not known to be confirmed. It has the rank of that grant, which may be void.
    private func endsProposal(_ decision: Element) -> Bool {
        guard let grant = decision.ending?.grant, !decision.isFinal else { return false }
        return !contains { $0.node == grant.node && $0.confirmed.map { $0 >= grant } == true }
    }

    /// Whether a decision was made without seeing a strict grant that an agent may have received.
    private func hasMissedGrant(_ decision: Element) -> Bool {
        contains { other in
            if decision.predates(confirmationOf: other) { return true }
            guard other.isProposal, other.node != decision.node, !isVoid(other) else { return false }
            return !decision.hasSeen(other.node, other.token, revision: other.revision)
        }
    }

    private func hasRival(_ proposal: Element) -> Bool { contains { $0.overtakes(proposal) } }

    /// The token for a proposal of `me`: the given one, or the first of a new term if another node has used its term.
    package func proposalToken(_ token: FencingToken, by me: ReplicaID) -> FencingToken {
        guard contains(where: { $0.node != me && $0.token.term >= token.term }) else { return token }
        return Swift.max(token, lastToken?.token ?? token).firstOfNextTerm
    }

    /// Decisions whose grant is still valid but has lost to a concurrent decision from the other side of a partition.
    package func superseded(at nowMs: UInt64) -> [Element] {
        guard count > 1, let highest else { return [] }
        return filter { decision in
            guard decision.node != highest.node, !decision.isProposal, decision.holds(at: nowMs) else { return false }
            guard let seen = highest.seen[decision.node], seen >= decision.token else { return true }
            // Two nodes that renewed the same agent's grant are not in conflict.
            if highest.ending == nil, highest.agent == decision.agent { return false }
            return seen == decision.token && highest.seen.revisions[decision.node] ?? 0 < decision.revision
        }
    }

    /// The tokens that a new decision by `me` records as seen, one for each other node. A grant that lost to a
    /// concurrent decision but is still valid is not recorded, so that `superseded` keeps reporting it until it is
    /// revoked.
    package func seen(by me: ReplicaID, at nowMs: UInt64) -> SeenTokens {
        guard contains(where: { $0.node != me }) else { return SeenTokens() }
        let open = Set(superseded(at: nowMs).map(\.node))
        let before = highest?.seen
        var seen = SeenTokens()
        for decision in self where decision.node != me {
            let (node, isOpen) = (decision.node, open.contains(decision.node))
            seen[node] = isOpen ? before?[node] : decision.token
            seen.revisions[node] = isOpen ? before?.revisions[node] : decision.revision > 0 ? decision.revision : nil
        }
        return seen
    }
}
