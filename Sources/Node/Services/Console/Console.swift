import CRDT
import Engine
import Gossip
import JSON
import Kit

/// How each node of the cluster sees the others. The node that is asked passes the question on to its peers, over their links,
/// so it does not matter where they listen for clients.
package struct Console: Service {
    package typealias Request = ConsoleRequest

    /// How long peers have to answer, in milliseconds.
    private static let patienceMs: UInt64 = 700
    /// The most members shown. Of more, these are some near ones, and those with which something is wrong.
    private static let maximumShown = 64

    /// Clients that wait for the answers of this round: all get the same.
    private var clients: [RequestID] = []
    private var views: [ReplicaID: NodeView] = [:]
    private var shown: [ReplicaID] = []
    /// Peers that have not answered the last question yet. They are not asked again before they do, however many ask here.
    private var silent: Set<ReplicaID> = []
    private var deadline: Instant?

    package init() {}

    package var wake: Instant? { deadline }

    package mutating func answer(
        _ request: ConsoleRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .views:
            clients.append(call.id)
            guard deadline == nil else { return }
            views = [:]
            shown = Self.choose(tx)
            deadline = tx.now.advanced(milliseconds: Self.patienceMs)
            for peer in tx.cluster.mesh.linkedPeers where !silent.contains(peer) && shown.contains(peer) {
                if tx.cluster.send(ViewFrame.type, to: peer, { ViewFrame.ask(about: shown).encode(into: &$0) }) {
                    silent.insert(peer)
                }
            }
            // The core completes an answer that is given at once.
            if silent.isEmpty { reply(&tx) }
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .frame(ViewFrame.type, from: let peer, let bytes):
            do throws(DecodeError) {
                switch try ViewFrame(bytes.span.bytes) {
                case .ask(let members)?:
                    let view = NodeView(tx, of: members)
                    tx.cluster.send(ViewFrame.type, to: peer) { ViewFrame.view(view).encode(into: &$0) }
                case .view(let view)?:
                    silent.remove(peer)
                    if deadline != nil { views[peer] = view }
                case nil: break
                }
            } catch {
                tx.cluster.closeLink(to: peer, "a malformed view of the cluster (\(error))")
            }
        case .unlinked(let peer): silent.remove(peer)
        case .abandoned(let id): clients.removeAll { $0 == id }
        case .stopping: if deadline != nil { reply(&tx) }
        default: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        guard let deadline, silent.isEmpty || deadline <= tx.now else { return }
        reply(&tx)
    }

    /// The members to show.
    private static func choose(_ tx: borrowing Transaction) -> [ReplicaID] {
        let members = tx.cluster.membership.members
        guard members.count > maximumShown else { return members.map(\.replica) }
        let near = [tx.cluster.me] + tx.cluster.mesh.linkedPeers.prefix(maximumShown / 2)
        let odd = members.lazy.filter { $0.state != .alive && !near.contains($0.replica) }.map(\.replica)
        return (near + odd.prefix(maximumShown - near.count)).sorted()
    }

    /// Answers all that wait, with the views that have come.
    private mutating func reply(_ tx: inout Transaction) {
        views[tx.cluster.me] = NodeView(tx, of: shown)
        let membership = tx.cluster.membership
        let nodes = shown.compactMap { membership.member($0) }.map { member in
            JSONValue.object(
                [
                    ("name", .string(member.name)), ("replica", .string(member.replica.description)),
                    ("url", member.url.map { .string($0) } ?? .null), ("state", .string("\(member.state)")),
                ] + (views[member.replica]?.members ?? [("read", .null), ("sees", .null)]))
        }
        let answer = JSONValue.object([
            ("name", .string(tx.settings.name)), ("cluster", .string(tx.settings.cluster)),
            ("members", .number(membership.members.count)), ("nodes", .array(nodes)),
        ])
        for id in clients {
            reaction.reply(id, answer)
            tx.complete(id, isWritten: false)
        }
        (clients, views, deadline) = ([], [:], nil)
    }
}

/// What a client can ask of the console's service.
package enum ConsoleRequest: ServiceRequest {
    /// `GET /api/cluster/views`.
    case views

    package var needs: [Need] { [.read(.cluster, "status")] }
    package var traits: RequestTraits { RequestTraits(.read, needsState: false) }
}
