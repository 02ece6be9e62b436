import CRDT
import Engine
import Gossip
import JSON
import Kit

/// How each node of the cluster sees the others. The node that is asked passes the question on to its peers, over their links,
/// so it does not matter where they listen for clients.
package struct Console: Service {
    /// How long peers have to answer, in milliseconds.
    private static let patienceMs: UInt64 = 700
    private static let roundEnded = WaitKey.condition("views", "")
    /// The most members shown. Of more, these are some near ones, and those with which something is wrong.
    private static let maximumShown = 64

    /// The result of the last round of questions. All clients that ask during a round get its result.
    private var result = Views()
    private var rounds = 0
    private var views: [ReplicaID: NodeView] = [:]
    private var shown: [ReplicaID] = []
    /// Peers that have not answered the last question yet. They are not asked again before they do, however many ask here.
    private var silent: Set<ReplicaID> = []
    private var deadline: Instant?

    package init() {}

    package var wake: Instant? { deadline }

    mutating func ask(_ tx: inout Transaction) -> Response<Views> {
        let round = rounds
        if deadline == nil {
            shown = Self.choose(tx)
            deadline = tx.now.advanced(milliseconds: Self.patienceMs)
            for peer in tx.cluster.linkedPeers where !silent.contains(peer) && shown.contains(peer) {
                if tx.cluster.send(ViewFrame.type, to: peer, { ViewFrame.ask(about: shown).encode(into: &$0) }) {
                    silent.insert(peer)
                }
            }
            if silent.isEmpty { endRound(tx) }
        }
        return response(after: round)
    }

    private func response(after round: Int) -> Response<Views> {
        guard rounds == round else { return .ok(result) }
        // `advance` ends the round long before this time limit.
        return .wait(for: Self.roundEnded, ms: 10_000, else: try .refused(.catchingUp)) { (console: inout Self, _) in
            console.response(after: round)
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
        default: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        guard let deadline, silent.isEmpty || deadline <= tx.now else { return }
        endRound(tx)
    }

    /// The members to show.
    private static func choose(_ tx: borrowing Transaction) -> [ReplicaID] {
        let members = tx.cluster.members
        guard members.count > maximumShown else { return members.map(\.replica) }
        let near = [tx.cluster.me] + tx.cluster.linkedPeers.prefix(maximumShown / 2)
        let odd = members.lazy.filter { $0.state != .alive && !near.contains($0.replica) }.map(\.replica)
        return (near + odd.prefix(maximumShown - near.count)).sorted()
    }

    private mutating func endRound(_ tx: borrowing Transaction) {
        views[tx.cluster.me] = NodeView(tx, of: shown)
        result = Views(
            name: tx.settings.name, cluster: tx.settings.cluster, memberCount: tx.cluster.members.count,
            nodes: shown.compactMap { tx.cluster.member($0) }.map { Views.Node(member: $0, view: views[$0.replica]) })
        (views, deadline, rounds) = ([:], nil, rounds + 1)
        tx.wake(Self.roundEnded)
    }
}
