import Engine
import Gossip
import ModelAPI

/// An event that can be scheduled in the simulation.
///
/// Scheduled events are never cancelled. An event that may become obsolete carries a generation number, such as the
/// `life` of its node or the `connection` of its client, and its handler ignores it if that number has changed.
enum SimulationEvent {
    /// A node's timer fires. Ignored if the node has since requested a different time.
    case wake(node: Int, life: Int)
    /// A paused process resumes.
    case unpause(node: Int, life: Int)
    /// A machine that went down restarts its node.
    case boot(node: Int, life: Int)
    /// The operator restarts a machine's node without `--safe-mode`.
    case safeModeEnds(node: Int)
    /// The operator looks at the cluster.
    case operatorVisit
    /// The operator restarts a machine's node with the disk that it has lacked.
    case mountDisk(node: Int)
    /// An iteration of the node's event loop ends.
    case turnEnds(node: Int, life: Int)
    /// The disk completes the job with the sequence number `turn`.
    case diskIsDone(node: Int, life: Int, turn: Int)
    /// The archive completes its running job.
    case archiveIsDone(node: Int, life: Int)
    /// A blob job takes effect, unless its process is paused or its disk is stuck.
    indirect case blobJobIsDue(node: Int, life: Int, BlobJob)
    /// A node learns that a transfer has timed out, or has found a corrupt file.
    indirect case blobResult(node: Int, life: Int, BlobResult)
    /// A full disk gets free space, unless it was filled again in the meantime.
    case spaceFreed(node: Int, filling: Int)
    /// The node is killed and restarts from `Cluster.images[image]` after `downMs`.
    case setBack(node: Int, image: Int, downMs: UInt64, isReported: Bool)
    /// A burst of packet loss ends, unless a later burst has replaced it.
    case burstEnds(burst: Int)
    /// A slow link between two machines returns to its normal speed.
    case restoreSpeed(Int, Int)
    /// A datagram arrives at machine `to`.
    case datagram(from: Int, to: Int, bytes: [UInt8])
    /// The SYN of a connection attempt arrives at machine `to`.
    case connectionAttempt(from: Int, life: Int, to: Int, began: UInt64)
    /// One end of a connection completes the handshake.
    case opened(wire: Int, side: Int)
    /// A connection attempt fails.
    case refused(node: Int, life: Int, address: Address)
    /// The next frame written at `side` arrives at the other machine.
    case arrival(wire: Int, side: Int)
    /// The send buffer at `side` has drained.
    case drained(wire: Int, side: Int)
    /// The kernel at `side` retransmits after the partitions have changed.
    case retransmit(wire: Int, side: Int)
    /// TCP_USER_TIMEOUT expires at `side`.
    case timeoutLimit(wire: Int, side: Int, token: Int)
    /// The end at `side` learns that the connection is closed.
    case reset(wire: Int, side: Int, tries: Int)
    /// An agent sends its next request.
    case agent(Int)
    /// An agent's request arrives at a node.
    case call(Int)
    /// A node's response arrives at the agent.
    case response(call: Int, AgentResponse)
    /// An agent's connection breaks before the response arrives.
    case broken(call: Int)
    /// An agent's request times out.
    case requestTimeout(call: Int)
    /// A subscriber has read all messages that were sent to it.
    case emptied(SessionID)
    /// A roaming subscriber moves to a random node.
    case roamer(Int)
    /// A resuming client decides whether to move to another node.
    case client(Int)
    /// A resuming client connects to a node.
    case connect(Int)
    /// A slow client reads some messages, if it still has this connection.
    case clientReads(Int, connection: Int)
    /// A worker decides whether to move to another node.
    case worker(Int)
    /// A worker connects to a node.
    case workerConnects(Int)
    /// A job for the workers is published.
    case job
    /// A worker acks or nacks the event with this place, if it still has this connection.
    case worked(Int, connection: Int, Int, nacks: Bool)
    /// An agent performs the given setup action, or a random action if nil.
    case social(AgentAction.Kind?)
    /// The workloads send their next requests.
    case workloads
    /// Frames of a `SimulatedGateway` arrive at its node.
    case gateway(node: Int, life: Int, attempt: UInt64, frames: [GatewayFrame])
    /// A node is notified that a subscriber has disconnected (`closed`) or reads too slowly (`overran`).
    case closed(SessionID)
    case overran(SessionID)
}

/// The priority queue of scheduled events. Times are microseconds since the start of the run.
///
/// Events with equal times run in insertion order, which keeps runs deterministic. The binary heap holds only numbers;
/// the events stay in a separate slab, so sifting does not move their payloads.
struct EventQueue {
    private struct Entry {
        let time: UInt64
        let order: UInt64
        let slot: Int

        func comes(before other: Entry) -> Bool { time != other.time ? time < other.time : order < other.order }
    }

    private var heap: [Entry] = []
    private var slots: [SimulationEvent] = []
    private var free: [Int] = []
    private var inserted: UInt64 = 0

    var nextTime: UInt64? { heap.first?.time }

    mutating func add(_ event: SimulationEvent, at time: UInt64) {
        let slot: Int
        if let reused = free.popLast() {
            slot = reused
            slots[slot] = event
        } else {
            slot = slots.count
            slots.append(event)
        }
        heap.append(Entry(time: time, order: inserted, slot: slot))
        inserted += 1
        var child = heap.count - 1
        while child > 0 {
            let parent = (child - 1) / 2
            guard heap[child].comes(before: heap[parent]) else { break }
            heap.swapAt(child, parent)
            child = parent
        }
    }

    /// Removes and returns the earliest event. The queue must not be empty.
    mutating func removeFirst() -> (time: UInt64, SimulationEvent) {
        let first = heap[0]
        let last = heap.removeLast()
        if !heap.isEmpty {
            heap[0] = last
            var parent = 0
            while true {
                var least = parent
                let (left, right) = (2 * parent + 1, 2 * parent + 2)
                if left < heap.count, heap[left].comes(before: heap[least]) { least = left }
                if right < heap.count, heap[right].comes(before: heap[least]) { least = right }
                guard least != parent else { break }
                heap.swapAt(parent, least)
                parent = least
            }
        }
        let event = slots[first.slot]
        slots[first.slot] = .agent(-1)
        free.append(first.slot)
        return (first.time, event)
    }
}
