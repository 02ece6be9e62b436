import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Serves `/api/cluster/views`, which shows how each node sees the others.
///
/// The node that receives the request polls its peers over the peer links, so the client does not have to reach them.
/// One poll is a *round*. It ends when all polled peers have responded, or after a timeout.
package struct Console: Service, ~Copyable {
    /// The timeout of a round, in milliseconds.
    private static let timeoutMs: UInt64 = 700
    private static let roundEnded = WaitKey.condition("views", "")
    /// The maximum number of members shown. In a larger cluster, this node shows itself, some linked peers, and members
    /// that are not alive.
    private static let maximumShown = 64

    /// The result of the last round. All requests that arrive during a round share its result.
    private var result = Views()
    private var rounds = 0
    private var views: [ReplicaID: NodeView] = [:]
    private var shown: [ReplicaID] = []
    /// Peers that have not responded to the last poll. They are not polled again until they respond or their link
    /// closes.
    private var silent: Set<ReplicaID> = []
    private var deadline: Instant?

    package init() {}

    mutating func ask(_ tx: inout Transaction) -> Response<Views> {
        let round = rounds
        if deadline == nil {
            shown = Self.choose(tx)
            deadline = tx.now.advanced(milliseconds: Self.timeoutMs)
            for peer in tx.cluster.linkedPeers where !silent.contains(peer) && shown.contains(peer) {
                if tx.cluster.send(.view, to: peer, { ViewFrame.ask(about: shown).encode(into: &$0) }) {
                    silent.insert(peer)
                }
            }
            if silent.isEmpty { endRound(tx) }
        }
        return response(after: round)
    }

    private func response(after round: Int) -> Response<Views> {
        guard rounds == round else { return .ok(result) }
        // `endRoundIfDue` ends the round long before this time limit.
        return .wait(for: Self.roundEnded, ms: 10_000, else: try .refused(.catchingUp)) { (console: inout Self, _) in
            console.response(after: round)
        }
    }

    package static let interests = Interests(frames: [.view])

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .frame(.view, from: let peer, let bytes):
            do throws(DecodeError) {
                switch try ViewFrame(bytes.span.bytes) {
                case .ask(let members)?:
                    let view = NodeView(tx, of: members)
                    tx.cluster.send(.view, to: peer) { ViewFrame.view(view).encode(into: &$0) }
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

    package static let background: [BackgroundWork<Self>] = [.index(wake: { $0.deadline }) { $0.endRoundIfDue($1) }]

    private mutating func endRoundIfDue(_ tx: borrowing Transaction) {
        guard let deadline, silent.isEmpty || deadline <= tx.now else { return }
        endRound(tx)
    }

    /// Selects the members to show (see `maximumShown`).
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
