import CRDT
import Engine
import Glibc
import NodeCore
import Synchronization
import Transport

/// I/O threads that each handle the sockets, HTTP and frames of some clients. The core stays on the thread of the
/// node's loop.
///
/// Inputs and effects are passed in batches, so that busy threads rarely wake each other. The batches are small, and
/// the core takes only some in each turn: if all requests moved together, the core and the threads would alternate
/// instead of running in parallel. Order is preserved for each client.
final class ClientThreads: Clients, LoopObserver {
    /// While a thread has more bytes to send than this, the core waits for it.
    private static let maximumUnsentBytes = 64 << 20

    /// Work that the node's loop sends to an I/O thread.
    enum Task: Sendable {
        /// Carry out these effects, whose ranges point into the bytes.
        case effects([Effect], [UInt8])
        case work(@Sendable (ClientSide) -> Void)
    }

    /// The state shared by an I/O thread and the node's loop.
    final class Exchange: Sendable {
        struct State {
            var tasks: [Task] = []
            /// The size of the tasks that were not done yet.
            var taskBytes = 0
            var inputs: [ClientInputs] = []
            var inputBytes = 0
            var metrics = ClientMetrics()
            var isDrained = false
            var hasEnded = false
        }
        let state = Mutex(State())
    }

    private let exchanges: [Exchange]
    private let threads: [ClientThread]
    /// For each thread, the effects whose ranges point into the current buffer.
    private var current: [[Effect]]
    /// A stack with the buffer of each unfinished `begin` call. The last one is current.
    private var begun: [[UInt8]] = []
    private var outgoing: [[Task]]
    private let onDrained: () -> Void
    private unowned let loop: EventLoop

    /// Starts a thread for each side. The sides are already listening; `loop` is the node's.
    init(_ sides: [ClientSide], _ loop: EventLoop, onDrained: @escaping () -> Void) {
        exchanges = sides.map { _ in Exchange() }
        threads = zip(sides, exchanges).map { ClientThread($0, $1, loop.waker) }
        current = sides.map { _ in [] }
        outgoing = sides.map { _ in [] }
        (self.onDrained, self.loop) = (onDrained, loop)
        loop.add(self)
        for thread in threads { thread.start() }
    }

    /// Passes the older half of the clients' inputs to the core, and wakes the loop again for the rest. Called after
    /// the node's loop was woken.
    func takeInputs(_ feed: (NodeCore.Input, RawSpan) -> Void) {
        var (isDrained, hasMore) = (true, false)
        for exchange in exchanges {
            let inputs = exchange.state.withLock { state in
                let inputs = Array(state.inputs.prefix((state.inputs.count + 1) / 2))
                state.inputs.removeFirst(inputs.count)
                for batch in inputs { state.inputBytes -= batch.bytes.count }
                hasMore = hasMore || !state.inputs.isEmpty
                isDrained = isDrained && state.isDrained
                return inputs
            }
            // Pass on at least one input from each thread, even if the loop is overdue.
            for (number, var batch) in inputs.enumerated() {
                let isDone = (number == 0 || !loop.isOverdue) && batch.pass(to: feed, loop)
                guard !isDone else { continue }
                let rest = [batch] + inputs[(number + 1)...]
                exchange.state.withLock { state in
                    state.inputs.insert(contentsOf: rest, at: 0)
                    for batch in rest { state.inputBytes += batch.bytes.count }
                }
                hasMore = true
                break
            }
        }
        if hasMore { loop.waker.wake() } else if isDrained { onDrained() }
    }

    func perform(_ effect: Effect, _ bytes: RawSpan) {
        switch effect {
        case .reply(let id, _, _), .stream(let id): add(effect, for: id.rawValue)
        case .send(let id, _), .message(let id, _, _), .notify(let id), .close(let id, _, _), .setChannel(let id, _):
            add(effect, for: id.rawValue)
        case .relay(let relayed): add(effect, for: relayed.connection)
        default: for index in current.indices { current[index].append(effect) }
        }
    }

    private func add(_ effect: Effect, for connection: UInt64) {
        current[ConnectionID(connection).server].append(effect)
    }

    func begin(_ bytes: [UInt8]) {
        if let outer = begun.last { queueCurrent(with: outer) }
        begun.append(bytes)
    }

    func finish(_ bytes: inout [UInt8]) {
        // If any effects were queued, the I/O threads now own the buffer, so give the caller a new one.
        if queueCurrent(with: begun.removeLast()) { bytes = Array(likelySize: bytes.count) }
    }

    /// Queues the current effects and their buffer for the threads. Returns whether there were any.
    @discardableResult private func queueCurrent(with bytes: [UInt8]) -> Bool {
        var isUsed = false
        for index in current.indices where !current[index].isEmpty {
            outgoing[index].append(.effects(current[index], bytes))
            current[index] = Array(likelySize: current[index].count)
            isUsed = true
        }
        return isUsed
    }

    func acknowledgeOverrun(of session: SessionID) {
        let id = ConnectionID(session.rawValue)
        outgoing[id.server].append(.work { $0.server.resumeSending(id) })
    }

    func run(_ work: @escaping @Sendable (ClientSide) -> Void) {
        for index in outgoing.indices { outgoing[index].append(.work(work)) }
    }

    var metrics: ClientMetrics {
        exchanges.reduce(into: ClientMetrics()) { sum, exchange in sum.add(exchange.state.withLock { $0.metrics }) }
    }

    var deadline: UInt64 { outgoing.allSatisfy(\.isEmpty) ? .max : 0 }

    /// Hands the effects of this event loop iteration to the threads.
    func endTurn(now: UInt64) {
        for (index, thread) in threads.enumerated() where !outgoing[index].isEmpty {
            let tasks = outgoing[index]
            outgoing[index] = []
            var unsent = exchanges[index].state.withLock { state in
                state.tasks += tasks
                for case .effects(_, let bytes) in tasks { state.taskBytes += bytes.count }
                return state.taskBytes
            }
            thread.wake()
            // Apply backpressure: block until the I/O thread has caught up. This cannot deadlock, because a thread
            // keeps running its tasks even while it waits for the core.
            while unsent > Self.maximumUnsentBytes {
                usleep(200)
                unsent = exchanges[index].state.withLock { $0.taskBytes }
            }
        }
    }

    /// Ends the threads, at the end of the process. Waits at most a second.
    func shutDown() {
        run { side in
            side.server.shutDown()
            side.loop.stop()
        }
        endTurn(now: 0)
        for _ in 0..<250 where !exchanges.allSatisfy({ $0.state.withLock(\.hasEnded) }) { usleep(4_000) }
    }
}

extension Array {
    /// An empty array with this capacity, up to a limit.
    fileprivate init(likelySize: Int) {
        self = []
        reserveCapacity(Swift.min(likelySize, 1 << 16))
    }
}

/// A batch of client inputs, in order.
struct ClientInputs: Sendable {
    private var list: [(input: NodeCore.Input, body: Range<Int>)] = []
    private(set) var bytes: [UInt8] = []
    /// The number of inputs already passed to the core.
    private var passed = 0
    /// Whether the batch has a status or metrics request.
    private(set) var requestsStatus = false

    /// `last` is the previous batch, used to estimate the size of this one.
    init(after last: ClientInputs? = nil) {
        guard let last else { return }
        list = Array(likelySize: last.list.count)
        bytes = Array(likelySize: last.bytes.count)
    }

    var isEmpty: Bool { list.isEmpty }

    mutating func append(_ input: NodeCore.Input, _ body: RawSpan) {
        let start = bytes.count
        bytes.append(copying: body)
        list.append((input, start..<bytes.count))
        if case .request(_, let request, _, _, _) = input, request.isForCore { requestsStatus = true }
    }

    /// Passes on at least one input, and more until the loop's iteration has run too long. Returns whether all were
    /// passed on.
    mutating func pass(to feed: (NodeCore.Input, RawSpan) -> Void, _ loop: EventLoop) -> Bool {
        while passed < list.count {
            feed(list[passed].input, bytes.span.bytes.extracting(list[passed].body))
            passed += 1
            if loop.isOverdue { break }
        }
        return passed == list.count
    }
}

/// One I/O thread: a loop that serves clients and passes their inputs to the node's loop.
private final class ClientThread: LoopObserver {
    /// The thread stops reading from clients while the core has more than this many bytes of its inputs pending.
    private static let maximumUnreadBytes = 16 << 20
    /// Once this many posts have arrived, they go to the core without waiting for the end of the event loop iteration.
    private static let postsPerBatch = 16

    private let side: ClientSide
    private let exchange: ClientThreads.Exchange
    private let node: EventLoop.Waker
    private let waker: EventLoop.Waker
    private var inputs = ClientInputs()
    /// When the metrics were handed over, in microseconds of the loop's clock.
    private var metricsSentAt: UInt64 = 0
    /// Whether the loop has run since the metrics were handed over, so that they may be outdated.
    private var hasMore = false
    /// The core's backlog of input bytes when this thread last checked.
    private var unreadBytes = 0

    init(_ side: ClientSide, _ exchange: ClientThreads.Exchange, _ node: EventLoop.Waker) {
        (self.side, self.exchange, self.node, waker) = (side, exchange, node, side.loop.waker)
        side.postsPerBurst = Self.postsPerBatch
        side.feed = { [unowned self] input, bytes in
            inputs.append(input, bytes)
            if case .burst(_, _, let posts, _) = input, posts.count == Self.postsPerBatch { handOver() }
        }
        side.loop.onTurnEnd = { [unowned side] _ in side.passPosts() }
        side.onDrained = { [unowned self] in
            self.exchange.state.withLock { $0.isDrained = true }
            self.node.wake()
        }
        side.loop.onWake = { [unowned self] in doTasks() }
        side.loop.onTurnMeasured = { [unowned self] took in self.side.turnEnded(took: took) }
        // Register after the server, so that this observer runs later in each iteration. The inputs for connections
        // that the server closes then reach the core with that iteration's batch.
        side.loop.add(self)
    }

    func wake() { waker.wake() }

    func start() {
        // From here on, only the new thread uses the side and its loop.
        nonisolated(unsafe) let thread = self
        BackgroundThread.start {
            thread.side.loop.run()
            thread.exchange.state.withLock { $0.hasEnded = true }
        }
    }

    private func doTasks() {
        let tasks = exchange.state.withLock { Swift.exchange(&$0.tasks, with: []) }
        var done = 0
        for task in tasks {
            switch task {
            case .effects(let list, let bytes):
                for effect in list { side.perform(effect, bytes.span.bytes) }
                done += bytes.count
            case .work(let work): work(side)
            }
        }
        if done > 0 { exchange.state.withLock { $0.taskBytes -= done } }
    }

    var deadline: UInt64 { !inputs.isEmpty ? 0 : hasMore ? metricsSentAt + 1_000_000 : .max }

    /// Hands over the remaining inputs, and blocks while the core is far behind.
    func endTurn(now: UInt64) {
        hasMore = now < metricsSentAt + 1_000_000
        if !hasMore { sendMetrics() }
        if !inputs.isEmpty { handOver() }
        while unreadBytes > Self.maximumUnreadBytes {
            usleep(200)
            doTasks()
            unreadBytes = exchange.state.withLock { $0.inputBytes }
        }
    }

    private func sendMetrics() {
        let metrics = side.metrics
        exchange.state.withLock { $0.metrics = metrics }
        metricsSentAt = side.loop.now
    }

    private func handOver() {
        if inputs.requestsStatus { sendMetrics() }
        let batch = inputs
        inputs = ClientInputs(after: batch)
        let isFirst = exchange.state.withLock { state in
            state.inputs.append(batch)
            state.inputBytes += batch.bytes.count
            unreadBytes = state.inputBytes
            return state.inputs.count == 1
        }
        // Wake the core only for the first batch. While more batches are pending, its loop wakes itself.
        if isFirst { node.wake() }
    }
}
