import JSON
import ModelAPI

/// Decides when a gateway may send requests to one server, which several providers may share.
///
/// A *poll* is a request for a provider's model list. Polls and calls exclude each other: no poll begins while a call
/// runs or waits, and no call starts during a poll. The gateway cannot see the server's other clients, so it repeats
/// polls only where they are harmless, and otherwise waits until a client needs the list. No poll ends a call.
/// Unless the server is known to be concurrent, a poll also needs a node's word that no other gateway is using it.
struct ServerState: Sendable {
    typealias Instant = ContinuousClock.Instant

    /// The evidence of one request about the connection to its server.
    enum Contact: Sendable { case responded, unreachable, unknown }

    enum PollResult: Sendable {
        case list(ModelList)
        case noList, unreachable, silent
        /// It has responded with an error that may pass.
        case failed
        /// It was stopped, because it kept a call waiting.
        case abandoned
    }

    private enum Schedule: Equatable, Sendable {
        case onDemand, requested
        case at(Instant)
    }

    private struct Catalog: Sendable {
        let isDiscovered: Bool
        var schedule: Schedule
        var list: ModelList?
        /// Requests before this time are ignored.
        var freshUntil: Instant?
        var responses = 0
        /// Whether the provider has shown that it has no list.
        var hasNoList = false

        func isDue(now: Instant) -> Bool { if case .at(let time) = schedule { time <= now } else { false } }
    }

    /// After this many failed connections in a row, the server comes last for `rest`.
    private static let patience = 3, rest = Duration.seconds(30)
    private static let pollInterval = Duration.seconds(2), wildcardLifetime = Duration.seconds(60)

    private var catalogs: [Name: Catalog] = [:]
    /// The calls that run or wait, in the order of their arrival.
    private var calls: [Int] = []
    private var polled: Name?
    private(set) var tolerance = ServerTolerance.unknown
    private var lastCallEnded: Instant?
    private var failedConnections = 0
    private var restingUntil: Instant?

    var isBusy: Bool { !calls.isEmpty }
    /// Whether a list is about to arrive.
    var isListing: Bool { polled != nil || !isBusy && catalogs.values.contains { $0.schedule == .requested } }

    func isFailing(now: Instant) -> Bool { restingUntil.map { now < $0 } ?? false }
    func list(of provider: Name) -> ModelList? { catalogs[provider]?.list }

    func listsNothing(_ provider: Name) -> Bool {
        catalogs[provider].map { $0.list?.models.isEmpty ?? $0.hasNoList } ?? false
    }

    /// Adds the server's part to the status of one of its providers.
    func describe(_ provider: Name, in status: inout ProviderStatus, now: Instant) {
        (status.isFailing, status.tolerance) = (isFailing(now: now), tolerance)
        status.wasJustUsed = lastCallEnded.map { now < $0 + Self.pollInterval } ?? false
        status.polls = catalogs[provider].flatMap { $0.isDiscovered ? $0.responses : nil }
    }

    /// Adds a provider whose model list is used.
    mutating func add(_ provider: Name, isDiscovered: Bool, now: Instant) {
        catalogs[provider] = Catalog(isDiscovered: isDiscovered, schedule: isDiscovered ? .at(now) : .onDemand)
    }

    // MARK: - Calls

    mutating func enter(_ call: Int) { calls.append(call) }

    /// The number of requests that must end before a call may start.
    func requests(before call: Int) -> Int {
        (polled == nil ? 0 : 1) + (tolerance == .interrupting ? calls.firstIndex(of: call) ?? 0 : 0)
    }

    mutating func leave(_ call: Int, _ contact: Contact, now: Instant) {
        if let at = calls.firstIndex(of: call) { calls.remove(at: at) }
        switch contact {
        case .responded: (failedConnections, restingUntil, lastCallEnded) = (0, nil, now)
        case .unreachable:
            failedConnections += 1
            if failedConnections >= Self.patience { restingUntil = now + Self.rest }
            // Polls notice when the server is back, perhaps with other models.
            for (name, catalog) in catalogs where catalog.isDiscovered { catalogs[name]?.schedule = .at(now) }
        case .unknown: break
        }
    }

    // MARK: - Polls

    /// Requests new lists. A busy server is polled after its last call.
    mutating func requestLists(now: Instant) {
        for (name, catalog) in catalogs where catalog.freshUntil ?? now <= now { catalogs[name]?.schedule = .requested }
    }

    /// Whether a poll waits only for `learn`.
    func needsPermission(now: Instant) -> Bool {
        !isBusy && polled == nil && tolerance != .concurrent && catalogs.values.contains { $0.isDue(now: now) }
    }

    /// Takes a node's word on other gateways: their knowledge of the server, or nil if none is using it.
    mutating func learn(otherUse: ServerTolerance?, now: Instant) {
        if otherUse == .interrupting { tolerance = .interrupting }
        guard otherUse ?? .concurrent == .concurrent, needsPermission(now: now) else { return }
        for (name, catalog) in catalogs where catalog.isDue(now: now) { catalogs[name]?.schedule = .requested }
    }

    /// Returns the provider to poll now, if any. The caller then owes an `endPoll`.
    mutating func beginPoll(now: Instant) -> Name? {
        guard !isBusy, polled == nil else { return nil }
        let due = catalogs.compactMap { name, catalog -> (Instant, Name)? in
            switch catalog.schedule {
            case .onDemand: nil
            case .requested: (now, name)
            case .at(let time): time <= now && tolerance == .concurrent ? (time, name) : nil
            }
        }
        polled = due.min { $0 < $1 }?.1
        return polled
    }

    mutating func endPoll(_ result: PollResult, now: Instant) {
        guard let name = polled.take(), var catalog = catalogs[name] else { return }
        var (pause, lifetime) = (Duration?.some(Self.pollInterval), Duration.zero)
        switch result {
        case .list(let list):
            (catalog.list, tolerance, failedConnections, restingUntil) = (list, list.tolerance, 0, nil)
            if tolerance != .concurrent { pause = nil }
            catalog.responses += 1
        case .noList, .failed:
            if case .noList = result { catalog.hasNoList = true }
            (failedConnections, restingUntil) = (0, nil)
            catalog.responses += 1
        case .unreachable,
            .silent where tolerance == .concurrent:
            if catalog.isDiscovered { restingUntil = now + Self.rest }
        case .silent, .abandoned:
            // The server may be working for another client.
            (pause, lifetime) = (catalog.list == nil || tolerance == .concurrent ? Self.rest : nil, Self.rest)
        }
        if !catalog.isDiscovered {
            // Calls may depend on the first list, so a provider that was down is asked again soon.
            let isKnown = catalog.list != nil || catalog.hasNoList
            (pause, lifetime) = (nil, isKnown ? Self.wildcardLifetime : max(lifetime, .seconds(1)))
        }
        (catalog.schedule, catalog.freshUntil) = (pause.map { .at(now + $0) } ?? .onDemand, now + lifetime)
        catalogs[name] = catalog
    }
}
