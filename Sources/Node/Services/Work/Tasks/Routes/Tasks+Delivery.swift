import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The connections of agents to this node: WebSockets and long polls that take work.
extension Tasks {
    package static let commands = [workCommand, journalCommand] + reportCommands

    private static let workCommand = Command<Self>(
        "work", reply: .acknowledgement("working"), needs: [.work()], audit: .exempt(.work)
    ) {
        (service: inout Self, capacity: Deliveries.Capacity, tx) in
        try service.deliveries.work(capacity, &service.registry, &tx)
    }

    // MARK: - Long polls

    /// Makes a request a worker, until it has tasks or its time is up.
    mutating func poll(_ claim: Deliveries.WorkRequest, _ tx: inout Transaction) throws -> Response<[Assignment]> {
        respond(toPoll: try deliveries.openPoll(claim, &registry, &tx), &tx)
    }

    /// The core's own time limit is never reached, because a poll has to be closed when it ends.
    private mutating func respond(toPoll session: SessionID, _ tx: inout Transaction) -> Response<[Assignment]> {
        guard let poll = deliveries.polls[session], poll.tasks.isEmpty, tx.now < poll.due, !tx.call.isClosing else {
            return .ok(deliveries.closePoll(session, &registry, &tx))
        }
        return .wait(
            for: Deliveries.work(for: session), ms: Int(Int32.max), retryAt: poll.due, isLongPoll: true, else: .ok([])
        ) {
            (service: inout Self, tx) in service.respond(toPoll: session, &tx)
        }
    }
}
