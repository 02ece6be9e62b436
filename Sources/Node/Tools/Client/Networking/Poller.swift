import CEpoll
import Glibc
import Synchronization
import Transport

/// Suspends tasks until their sockets are ready.
///
/// All clients in a process share one epoll instance and one thread, which starts on first use and only resumes
/// continuations. A wait ends through readiness, its deadline or cancellation. Whichever comes first removes the waiter
/// from the table, so each continuation is resumed exactly once. Wake-ups may be spurious: callers repeat their system
/// call and wait again.
final class Poller: Sendable {
    private struct Waiter {
        let id: Int
        let events: UInt32
        let deadline: ContinuousClock.Instant
        let continuation: CheckedContinuation<Void, Never>
    }

    static let shared = Poller()

    private let epoll = epoll_create1(Int32(EPOLL_CLOEXEC))
    private let waiters = Mutex<[Int32: [Waiter]]>([:])
    private let lastID = Atomic(0)
    /// When the thread next looks for expired waiters. It is never later than any deadline.
    private let nextExpiry = Mutex<ContinuousClock.Instant?>(nil)
    /// Interrupts the thread's wait when `nextExpiry` moves forward.
    private let alarm = eventfd(0, Int32(EFD_NONBLOCK | EFD_CLOEXEC))

    private init() {
        var event = epoll_event(events: EPOLLIN.rawValue | EPOLLET.rawValue, data: epoll_data(fd: alarm))
        precondition(
            epoll_ctl(epoll, EPOLL_CTL_ADD, alarm, &event) == 0, "cannot set up epoll: \(systemMessage(errno))")
        BackgroundThread.start { self.run() }
    }

    /// Returns when the descriptor may be ready or the deadline has passed.
    func wait(_ descriptor: Int32, for events: EPOLL_EVENTS, until deadline: ContinuousClock.Instant) async throws {
        let id = lastID.add(1, ordering: .relaxed).newValue

        await withTaskCancellationHandler {
            await withCheckedContinuation { continuation in
                let isArmed = add(
                    Waiter(id: id, events: events.rawValue, deadline: deadline, continuation: continuation),
                    to: descriptor)
                // The cancellation handler may have run before the waiter was in the table.
                guard isArmed, !Task.isCancelled else { return resume(descriptor) { $0.id == id } }
                expire(by: deadline)
            }
        } onCancel: {
            resume(descriptor) { $0.id == id }
        }

        try Task.checkCancellation()
    }

    /// Deadlines are kept here, because a cancelled `Task.sleep` holds its memory until it would have ended.
    private func expire(by deadline: ContinuousClock.Instant) {
        let isEarlier = nextExpiry.withLock { next in
            guard next.map({ deadline < $0 }) ?? true else { return false }
            next = deadline
            return true
        }
        if isEarlier { eventfd_write(alarm, 1) }
    }

    /// Arms the descriptor for one notification. A reader and a writer may wait on it at the same time.
    private func add(_ waiter: Waiter, to descriptor: Int32) -> Bool {
        waiters.withLock { waiters in
            waiters[descriptor, default: []].append(waiter)
            var event = epoll_event()
            event.events = waiters[descriptor, default: []].reduce(EPOLLONESHOT.rawValue) { $0 | $1.events }
            event.data.fd = descriptor
            return epoll_ctl(epoll, EPOLL_CTL_MOD, descriptor, &event) == 0
                || epoll_ctl(epoll, EPOLL_CTL_ADD, descriptor, &event) == 0
        }
    }

    private func resume(_ descriptor: Int32, where matches: (Waiter) -> Bool) {
        let removed = waiters.withLock { waiters in
            let all = waiters[descriptor] ?? []
            let remaining = all.filter { !matches($0) }
            waiters[descriptor] = remaining.isEmpty ? nil : remaining
            return all.filter(matches)
        }
        for waiter in removed { waiter.continuation.resume() }
    }

    private func run() {
        var events = [epoll_event](repeating: epoll_event(), count: 64)
        while true {
            let left = nextExpiry.withLock { $0 }.map { min(max(.zero, $0 - .now), .seconds(3_600)) }
            let count = epoll_wait(epoll, &events, 64, left.map { Int32(($0 / .milliseconds(1)).rounded(.up)) } ?? -1)
            for event in events.prefix(max(0, Int(count))) { resume(event.data.fd) { _ in true } }
            let now = ContinuousClock.now
            guard nextExpiry.withLock({ next in next.map { $0 <= now } == true && next.take() != nil }) else {
                continue
            }
            let deadlines = waiters.withLock { $0.flatMap { descriptor, all in all.map { (descriptor, $0.deadline) } } }
            for (descriptor, deadline) in deadlines where deadline <= now { resume(descriptor) { $0.deadline <= now } }
            if let next = deadlines.map(\.1).filter({ $0 > now }).min() { expire(by: next) }
        }
    }
}
