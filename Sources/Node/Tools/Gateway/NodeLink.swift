import CLISupport
import HyphaClient
import JSON
import ModelAPI
import Synchronization

/// The gateway's side of one connection to a node (`GatewayFrame`).
actor NodeLink {
    private enum Attempt {
        case receiving(GatewayFrame.Offer, body: [UInt8])
        case preparing(Task<Void, Never>)
        case prepared(ProviderRequest)
        case running(Task<Void, Never>)
    }

    /// A larger request is parsed in a task of its own, so that it does not delay other frames.
    private static let inlineBytes = 32 << 10
    /// With one more frame, a message stays below the node's limit of 1 MiB.
    private static let messageBytes = 512 << 10
    /// Calls stop reading from their providers while more messages than this are queued.
    private static let maximumQueued = 8
    /// How often the load of the providers is compared with the last status.
    private static let statusInterval = Duration.milliseconds(100)
    private static let unknownProvider = AttemptFailure(.refused, "this gateway has no such provider")
    /// A node that is still sending this long after an `end` is taken to have stored it.
    private static let settlingTime = Duration.seconds(5)
    private static let lastID = Atomic(0)

    private let id = lastID.add(1, ordering: .relaxed).newValue
    private let socket: WebSocket
    private let gateway: ModelGateway
    /// A tenant's side of a node knows only the gateways that serve this tenant.
    private var seesAllGateways: Bool { tenant == nil }
    private var attempts: [UInt64: Attempt] = [:]
    private var queue: [[UInt8]] = []
    private var isFlushing = false, isClosed = false
    private let tenant: String?
    /// The estimates of the attempts under a budget.
    private var budgeted: [UInt64: GatewayFrame.Estimate] = [:]
    /// Their endings, for as long as a crash of the node could lose them.
    private var recentEndings: ArraySlice<(ending: GatewayFrame.Ending, at: ContinuousClock.Instant)> = []

    init(_ socket: WebSocket, _ gateway: ModelGateway, tenant: String?) {
        (self.socket, self.gateway, self.tenant) = (socket, gateway, tenant)
    }

    /// Serves the node until the connection fails. `onAccepted` is called when the node has accepted the gateway.
    func run(onAccepted: @Sendable () -> Void) async throws {
        let heartbeats = Task { try await reportStatus() }
        defer {
            heartbeats.cancel()
            close()
        }
        while true {
            guard case .binary(let message) = try await socket.receiveMessage() else { continue }
            while let first = recentEndings.first, .now - first.at > Self.settlingTime { recentEndings.removeFirst() }
            for (number, frame) in try GatewayFrame.decode(message.span.bytes) {
                if case .keepAlive = frame { onAccepted() } else { handle(frame, number) }
            }
            await flush()
        }
    }

    /// Stops the attempts, except those that a provider may bill in full: their budgets need the usage.
    private func close() {
        isClosed = true
        reportLate(exchange(&recentEndings, with: []).map(\.ending))
        for (number, attempt) in attempts {
            if case .running = attempt, budgeted[number]?.outlivesConnection == true { continue }
            handle(.cancel, number)
        }
    }

    private func reportLate(_ endings: [GatewayFrame.Ending]) {
        gateway.lateReports.withLock { [tenant] in $0[tenant, default: LateReports()].add(endings, now: .now) }
    }

    private func reportStatus() async throws {
        var schedule = LateReports.Schedule()
        var (version, status, sentAt) = (-1, [Name: ProviderStatus](), ContinuousClock.now)
        requestPermission()
        await flush()
        try await gateway.providers.awaitFirstLists()
        while true {
            requestPermission()
            if exchange(&version, with: gateway.providers.version) != version { announce() }
            if case .reporting = gateway.shutdown.withLock({ $0 }) {
                for case .running(let task) in attempts.values { task.cancel() }
            }
            let reports = gateway.lateReports.withLock { [tenant] in $0[tenant]?.due(on: &schedule, now: .now) ?? [] }
            enqueue(reports.map { .end($0) }, 0)
            let current = currentStatus
            if current != status || .now - sentAt >= .milliseconds(GatewayFrame.heartbeatMs) - Self.statusInterval {
                (status, sentAt) = (current, .now)
                enqueue([.status(current)], 0)
            }
            await flush()
            try await Task.sleep(for: Self.statusInterval)
        }
    }

    private var currentStatus: [Name: ProviderStatus] { gateway.providers.status(for: id) }

    private func requestPermission() {
        if seesAllGateways, gateway.providers.needsPermission { enqueue([.listServers], 0) }
    }

    private func announce(listsWildcards: Bool = false) {
        enqueue([.announce(gateway.providers.announcement(as: gateway.name, listsWildcards: listsWildcards))], 0)
    }

    // MARK: - Attempts

    private func handle(_ frame: GatewayFrame, _ number: UInt64) {
        switch (frame, attempts.removeValue(forKey: number)) {
        case (.offer(let offer), nil):
            guard let lookup = offer.lookup else { return attempts[number] = .receiving(offer, body: []) }
            guard let provider = gateway.configuration.providers[offer.route.provider] else {
                return end(number, Self.unknownProvider)
            }
            launch(number, at: provider) { [gateway] in
                (try await lookup.perform(offer, at: provider, gateway), GatewayFrame.Ending(), .responded)
            }
        case (.body(let piece), .receiving(let offer, var body)?):
            if body.isEmpty { body.reserveCapacity(offer.bodyBytes) }
            body += piece
            guard body.count >= offer.bodyBytes else { return attempts[number] = .receiving(offer, body: body) }
            guard body.count > Self.inlineBytes else { return accept(prepare(offer, body), number) }
            let task = Task.detached { [body, gateway] in
                guard let prepared = try? await gateway.lanes.run(for: offer, { self.prepare(offer, body) }) else {
                    return
                }
                await self.finishPreparing(prepared, number)
            }
            attempts[number] = .preparing(task)
        case (.start(let cap), .prepared(let request)?): start(request, cap: cap, number)
        case (.cancel, .running(let task)?):
            task.cancel()
            attempts[number] = .running(task)
        case (.cancel, let attempt?):
            if case .preparing(let task) = attempt { task.cancel() }
            end(number, AttemptFailure(.transient, "the node has cancelled the attempt"))
        case (.serversInUse(let servers), _): gateway.providers.learn(serversInUse: servers)
        case (.listModels(let busy), _):
            Task {
                await gateway.providers.refresh(except: busy)
                announce(listsWildcards: true)
                await flush()
            }
        case (_, let attempt): attempts[number] = attempt
        }
    }

    private nonisolated func prepare(_ offer: GatewayFrame.Offer, _ body: [UInt8]) -> Result<ProviderRequest, any Error>
    {
        Result {
            guard let provider = gateway.configuration.providers[offer.route.provider] else {
                throw Self.unknownProvider
            }
            let quirks = gateway.quirks.withLock { $0.quirks(of: offer.route, now: .now) }
            let stated = gateway.providers.limits(of: offer.route)
            let longest = gateway.longestOutputs.withLock {
                $0.maximum(of: offer.route, stated: stated, setting: provider.maxOutputTokens)
            }
            return try ProviderRequest(
                offer, body: body, for: provider, quirks: quirks, longestOutput: longest,
                contextTokens: stated.contextTokens ?? provider.contextTokens
            ) { id in
                gateway.responseSizes.withLock { $0.tokens(of: id, at: offer.route.provider) }
            }
        }
    }

    private func finishPreparing(_ prepared: Result<ProviderRequest, any Error>, _ number: UInt64) async {
        guard case .preparing? = attempts.removeValue(forKey: number) else { return }
        accept(prepared, number)
        await flush()
    }

    private func accept(_ prepared: Result<ProviderRequest, any Error>, _ number: UInt64) {
        switch prepared {
        case .success(let request):
            attempts[number] = .prepared(request)
            var estimate = request.reservation
            if request.offer.isBudgeted {
                estimate.receipt = Name(Client.randomID())
                budgeted[number] = estimate
            }
            enqueue([.estimate(estimate)], number)
        case .failure(let error): end(number, ProviderCall.failure(for: error))
        }
    }

    private func end(_ number: UInt64, _ failure: AttemptFailure) {
        var ending = GatewayFrame.Ending()
        ending.failure = failure
        end(number, ending)
    }

    private func end(_ number: UInt64, _ ending: GatewayFrame.Ending) {
        var ending = ending
        ending.receipt = budgeted.removeValue(forKey: number)?.receipt
        enqueue([.end(ending)], number)
        guard ending.receipt != nil else { return }
        guard !isClosed else { return reportLate([ending]) }
        if recentEndings.count >= LateReports.maximum { recentEndings.removeFirst() }
        recentEndings.append((ending, .now))
    }

    private func start(_ request: ProviderRequest, cap: Int?, _ number: UInt64) {
        // The task takes the request out of this box, so that nothing else keeps its body in memory.
        let box = Handoff(request)
        let unstoppable = budgeted[number]?.outlivesConnection == true ? 1 : 0
        launch(number, at: request.provider) { [gateway] in
            gateway.unstoppableCalls.add(unstoppable, ordering: .relaxed)
            defer { gateway.unstoppableCalls.subtract(unstoppable, ordering: .relaxed) }
            var call = ProviderCall(box.take(), gateway) { await self.send($0, number) }
            let (frames, ending) = await call.run(cap: cap)
            return (frames, ending, call.contact)
        }
    }

    /// Runs a request in one of its provider's slots. `work` throws only if nothing can have been billed.
    private func launch(
        _ number: UInt64, at provider: Provider,
        _ work: @escaping @Sendable () async throws -> ([GatewayFrame], GatewayFrame.Ending, ServerState.Contact)
    ) {
        guard gateway.isServing, let slot = gateway.providers.begin(at: provider, link: id) else {
            end(number, AttemptFailure(.busy, "all its slots are taken"))
            // The node counts the provider as full until it gets a status.
            return enqueue([.status(currentStatus)], 0)
        }
        let task = Task.detached { [gateway] in
            var (frames, ending, contact) = ([GatewayFrame](), GatewayFrame.Ending(), ServerState.Contact.unknown)
            do {
                try await gateway.providers.awaitTurn(of: slot)
                (frames, ending, contact) = try await work()
            } catch {
                ending.failure = ProviderCall.failure(for: error)
            }
            gateway.providers.end(slot, contact)
            gateway.count(ending)
            await self.finish(frames, ending, number)
        }
        attempts[number] = .running(task)
    }

    private func finish(_ frames: [GatewayFrame], _ ending: GatewayFrame.Ending, _ number: UInt64) async {
        attempts[number] = nil
        enqueue(frames, number)
        end(number, ending)
        await flush()
    }

    // MARK: - Sending

    private func send(_ frames: [GatewayFrame], _ number: UInt64) async {
        enqueue(frames, number)
        await flush()
        while queue.count > Self.maximumQueued, !isClosed, !Task.isCancelled {
            try? await Task.sleep(for: .milliseconds(5))
        }
    }

    private func enqueue(_ frames: [GatewayFrame], _ number: UInt64) {
        for frame in frames where !isClosed {
            if queue.last?.count ?? .max >= Self.messageBytes { queue.append([]) }
            frame.encode(attempt: number, into: &queue[queue.count - 1])
        }
    }

    /// Sends the queue, unless another task is doing so. Frames that are added meanwhile share a message.
    private func flush() async {
        guard !exchange(&isFlushing, with: true) else { return }
        defer { isFlushing = false }
        while !queue.isEmpty {
            do { try await socket.send(binary: queue.removeFirst()) } catch is CancellationError {
                // The connection has the message, and sends it before the next.
            } catch {
                socket.shutDown()
                (queue, isClosed) = ([], true)
            }
        }
    }
}

/// Passes a value to a task that must be its only owner.
private final class Handoff<Value: Sendable>: Sendable {
    private let value: Mutex<Value?>

    init(_ value: Value) { self.value = Mutex(value) }

    func take() -> Value {
        guard let value = value.withLock({ $0.take() }) else { preconditionFailure("the value was taken before") }
        return value
    }
}
