import CEpoll
import Glibc

/// A set of epoll events: those to watch for on a descriptor, or those that have occurred.
public struct Readiness: OptionSet, Sendable {
    /// The event mask, as defined in epoll_ctl(2).
    public let rawValue: UInt32
    /// Creates a set from an epoll event mask.
    public init(rawValue: UInt32) { self.rawValue = rawValue }
    /// The descriptor has data to read, or has reached the end of its stream.
    public static let read = Readiness(rawValue: EPOLLIN.rawValue)
    /// The descriptor can be written to without blocking.
    public static let write = Readiness(rawValue: EPOLLOUT.rawValue)
    /// The descriptor has hung up or has an error. This is reported even if it is not watched for.
    public static let failed = Readiness(rawValue: EPOLLHUP.rawValue | EPOLLERR.rawValue)
}

/// Receives the events of descriptors that are registered with an ``EventLoop``.
public protocol EventHandler: AnyObject {
    /// Called on the loop's thread when the descriptor that was registered with `token` is ready.
    func ready(_ token: UInt32, _ readiness: Readiness)
}

/// An object that runs at the end of every event loop iteration and can set a deadline for the next one.
package protocol LoopObserver: AnyObject {
    /// The time by which the next iteration must run, in microseconds of the loop's clock, or `.max` for no deadline.
    var deadline: UInt64 { get }
    /// Called after all ready descriptors have been served. `now` is the start of the iteration in microseconds.
    func endTurn(now: UInt64)
}

/// A single-threaded event loop over level-triggered epoll(7).
///
/// One iteration of the loop is called a *turn*. A turn waits for events, calls the ``EventHandler`` of every ready
/// descriptor, calls ``onDeadline`` if ``deadline`` has passed, and then calls ``onTurnEnd``. Writing buffered output
/// at the end of the turn lets many messages share a system call.
///
/// The loop is not thread-safe. Use it only from the thread that runs it; other threads may use only its ``waker``.
public final class EventLoop {
    /// A thread-safe handle that wakes an event loop.
    public final class Waker: Sendable {
        let descriptor: Int32

        fileprivate init() throws(SocketError) {
            descriptor = eventfd(0, Int32(EFD_NONBLOCK | EFD_CLOEXEC))
            if descriptor < 0 { throw .system(call: "eventfd", code: errno) }
        }

        /// Interrupts the loop's wait and makes it call ``EventLoop/onWake``. Calls before the next loop iteration are
        /// coalesced.
        public func wake() {
            var one: UInt64 = 1
            _ = write(descriptor, &one, 8)
        }

        deinit { _ = close(descriptor) }
    }

    private struct Entry {
        var handler: (any EventHandler)?
        var token: UInt32 = 0
        /// Incremented on each registration, so that a stale event for a closed descriptor is not delivered to a new
        /// one with the same number.
        var generation: UInt32 = 0
    }

    private static let batch = 1_024

    private let epoll: Int32
    private let clock: () -> UInt64
    private let events = UnsafeMutablePointer<epoll_event>.allocate(capacity: EventLoop.batch)
    private var entries: [Entry] = []
    private var parts: [any LoopObserver] = []
    private var signals: SignalSource?
    private var isStopping = false
    private var lag = LagMeter()

    /// The handle that other threads use to wake this loop.
    public let waker: Waker
    /// The time at which the current loop iteration began, after its wait for events, in microseconds of the loop's
    /// clock.
    public private(set) var now: UInt64
    /// The number of loop iterations so far.
    package private(set) var turns = 0
    /// Whether no descriptor was ready in this loop iteration.
    private(set) var isIdle = true
    /// When to call ``onDeadline``, in microseconds of the loop's clock. It is reset to `.max`, meaning never, before
    /// the call. The loop waits in whole milliseconds.
    public var deadline = UInt64.max
    /// Called with ``now`` once ``deadline`` has passed. Set a new deadline here for a repeating timer.
    public var onDeadline: ((_ now: UInt64) -> Void)?
    /// Called with ``now`` in every loop iteration, after the event handlers and ``onDeadline``.
    public var onTurnEnd: ((_ now: UInt64) -> Void)?
    /// Called after each loop iteration with its duration in microseconds, excluding the wait for events.
    package var onTurnMeasured: ((_ took: UInt64) -> Void)?
    /// Called on the loop's thread after ``Waker/wake()``.
    public var onWake: (() -> Void)?

    /// Creates a loop. `clock` must return monotonic microseconds; tests can pass a simulated clock.
    ///
    /// - Throws: ``SocketError/system(call:code:)`` if the epoll or eventfd descriptor cannot be created.
    public init(clock: @escaping () -> UInt64 = MonotonicClock.now) throws(SocketError) {
        self.clock = clock
        now = clock()
        epoll = epoll_create1(Int32(EPOLL_CLOEXEC))
        if epoll < 0 { throw .system(call: "epoll_create1", code: errno) }
        do {
            waker = try Waker()
        } catch {
            events.deallocate()
            _ = close(epoll)
            throw error
        }
        // In edge-triggered mode every write to an eventfd is reported, so it never needs to be read.
        let edges = Readiness(rawValue: EPOLLIN.rawValue | EPOLLET.rawValue)
        try register(waker.descriptor, for: edges, handler: WakeHandler(self))
    }

    deinit {
        events.deallocate()
        _ = close(epoll)
    }

    // MARK: Descriptors

    /// Starts watching a descriptor. `token` is passed back to the handler, to distinguish its descriptors.
    ///
    /// The loop retains `handler` until ``deregister(_:)``, which must be called before the descriptor is closed.
    ///
    /// - Throws: ``SocketError/system(call:code:)`` if epoll rejects the descriptor.
    public func register(
        _ descriptor: Int32, for readiness: Readiness, handler: any EventHandler, token: UInt32 = 0
    ) throws(SocketError) {
        let at = Int(descriptor)
        while entries.count <= at { entries.append(Entry()) }
        entries[at].handler = handler
        entries[at].token = token
        entries[at].generation &+= 1
        if control(EPOLL_CTL_ADD, descriptor, readiness) != 0 {
            entries[at].handler = nil
            throw .system(call: "epoll_ctl", code: errno)
        }
    }

    /// Changes the events to watch for. Traps if the descriptor is not registered.
    public func watch(_ descriptor: Int32, for readiness: Readiness) {
        let code = control(EPOLL_CTL_MOD, descriptor, readiness)
        precondition(code == 0, "epoll_ctl refused descriptor \(descriptor) with error \(errno): it is not registered")
    }

    /// Stops watching a descriptor, and discards its undelivered events of the current loop iteration.
    public func deregister(_ descriptor: Int32) {
        let at = Int(descriptor)
        guard at < entries.count, entries[at].handler != nil else { return }
        entries[at].handler = nil
        _ = control(EPOLL_CTL_DEL, descriptor, [])
    }

    private func control(_ operation: Int32, _ descriptor: Int32, _ readiness: Readiness) -> Int32 {
        var event = epoll_event()
        event.events = readiness.rawValue
        event.data.u64 = UInt64(entries[Int(descriptor)].generation) << 32 | UInt64(UInt32(bitPattern: descriptor))
        return epoll_ctl(epoll, operation, descriptor, &event)
    }

    /// Retains an observer and calls it at the end of every loop iteration, after `onTurnEnd` and the observers added
    /// earlier.
    package func add(_ part: any LoopObserver) { parts.append(part) }

    package func remove(_ part: any LoopObserver) { parts.removeAll { $0 === part } }

    /// Delivers these signals to `report` as loop events, using signalfd(2).
    ///
    /// The signals are blocked in the calling thread and in threads that it creates later, so call this before starting
    /// other threads.
    public func onSignals(_ numbers: [Int32], _ report: @escaping (Int32) -> Void) throws(SocketError) {
        let source = try SignalSource(numbers, report)
        try register(source.descriptor.raw, for: .read, handler: source)
        signals = source
    }

    // MARK: Turns

    /// Runs the loop until ``stop()`` is called.
    public func run() {
        isStopping = false
        while !isStopping { turn() }
    }

    /// Reads the clock into `now`. Call it after lengthy work outside a loop iteration.
    package func updateClock() { now = clock() }

    /// Whether the current loop iteration has run for more than 50 ms, so that deferrable work should wait for the next
    /// one.
    package var isOverdue: Bool { elapsedMicroseconds > Self.turnMicroseconds }
    static let turnMicroseconds: UInt64 = 50_000

    /// The time since the current loop iteration began.
    var elapsedMicroseconds: UInt64 { clock() &- now }

    /// Makes ``run()`` return after the current loop iteration.
    public func stop() { isStopping = true }

    /// Returns the duration of the longest loop iteration in the last ten seconds, in microseconds.
    package func longestTurn() -> UInt64 { lag.longest(now: now) }

    /// Runs one loop iteration, waiting for events until the next deadline but at most `microseconds`.
    public func turn(waitingAtMost microseconds: UInt64 = .max) {
        let before = clock()
        var until = min(deadline, microseconds > .max - before ? .max : before + microseconds)
        for part in parts { until = min(until, part.deadline) }
        // Round up to whole milliseconds, or the loop would wake just before the deadline and spin.
        let wait = until == .max ? -1 : until <= before ? 0 : Int32(clamping: (until - before + 999) / 1_000)
        let count = epoll_wait(epoll, events, Int32(Self.batch), wait)
        precondition(count >= 0 || errno == EINTR, "epoll_wait failed with error \(errno)")
        now = clock()
        turns &+= 1
        isIdle = count <= 0
        var at = 0
        while at < Int(count) {
            let event = events[at]
            at += 1
            let entry = entries[Int(UInt32(truncatingIfNeeded: event.data.u64))]
            guard entry.generation == UInt32(truncatingIfNeeded: event.data.u64 >> 32) else { continue }
            entry.handler?.ready(entry.token, Readiness(rawValue: event.events))
        }
        if now >= deadline {
            deadline = .max
            onDeadline?(now)
        }
        onTurnEnd?(now)
        for part in parts { part.endTurn(now: now) }
        let took = clock() &- now
        lag.record(took, now: now &+ took)
        onTurnMeasured?(took)
    }

    private final class WakeHandler: EventHandler {
        unowned let loop: EventLoop
        init(_ loop: EventLoop) { self.loop = loop }

        func ready(_ token: UInt32, _ readiness: Readiness) { loop.onWake?() }
    }
}

/// Tracks the longest loop iteration of the last ten seconds, as one maximum per second.
struct LagMeter {
    private var maxima = [UInt64](repeating: 0, count: 10)
    private var second: UInt64 = 0

    mutating func record(_ microseconds: UInt64, now: UInt64) {
        advance(to: now / 1_000_000)
        let slot = Int(second % 10)
        if microseconds > maxima[slot] { maxima[slot] = microseconds }
    }

    mutating func longest(now: UInt64) -> UInt64 {
        advance(to: now / 1_000_000)
        return maxima.max() ?? 0
    }

    private mutating func advance(to newer: UInt64) {
        guard newer > second else { return }
        for step in 1...min(10, newer - second) { maxima[Int((second + step) % 10)] = 0 }
        second = newer
    }
}

/// Receives signals through a signalfd, so that they are handled as ordinary events without the restrictions of a
/// signal handler.
final class SignalSource: EventHandler {
    let descriptor: FileDescriptor
    private let report: (Int32) -> Void

    init(_ numbers: [Int32], _ report: @escaping (Int32) -> Void) throws(SocketError) {
        self.report = report
        var set = sigset_t()
        sigemptyset(&set)
        for number in numbers { sigaddset(&set, number) }
        pthread_sigmask(SIG_BLOCK, &set, nil)
        let raw = signalfd(-1, &set, Int32(SFD_NONBLOCK | SFD_CLOEXEC))
        descriptor = FileDescriptor(adopting: raw)
        if raw < 0 { throw .system(call: "signalfd", code: errno) }
    }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        var info = signalfd_siginfo()
        while read(descriptor.raw, &info, MemoryLayout<signalfd_siginfo>.size) == MemoryLayout<signalfd_siginfo>.size {
            report(Int32(info.ssi_signo))
        }
    }
}
