import CLISupport
import HyphaClient
import JSON
import ModelAPI
import Synchronization
import Transport

/// One attempt: sends a request to its provider, and turns the response into frames for the node.
///
/// Nothing but keep-alives is passed on before the first token, so that the node can still move the call to another
/// provider. Cancelling the task closes the provider's connection, which is how providers learn to stop generating.
struct ProviderCall {
    /// The limits on one event, and on all events before the first token.
    private static let maximumEventBytes = 32 << 20
    /// The limit on a translated stream, whose text is kept until its end.
    private static let maximumTranslatedBytes = 256 << 20
    /// A stream that has had no output for this long sends keep-alives in place of the events that are held back.
    private static let patience = Duration.seconds(2)
    /// The step in which a stream's reservation grows beyond the model's assumed maximum.
    private static let extensionTokens = 4_096
    /// The step in which the node learns of a stream's output.
    private static let progressTokens = 64
    /// The statuses with which a provider, or a proxy before it, reports a timeout. The model may have worked until then.
    private static let timeoutStatuses = [408, 504, 524]
    /// A server may refuse a larger body without reading it, as Go's does for an unknown path.
    private static let smallBodyBytes = 256 << 10
    /// The prefixes of the provider's headers that reach the client. Others may describe the operator's account.
    private static let relayedHeaders = [
        "x-request-id", "request-id", "x-ratelimit-", "anthropic-ratelimit-", "openai-model", "openai-processing-ms",
        "openai-version", "x-should-retry",
    ]
    /// The headers that a stream has even if it begins with a keep-alive, after which its route may still change.
    private static let earlyHeaders: [Name] = ["Hypha-Dropped", "Hypha-Max-Tokens", "Hypha-Max-Tool-Calls"]

    private var request: ProviderRequest
    private let gateway: ModelGateway
    private let send: @Sendable ([GatewayFrame]) async -> Void
    private let began = ContinuousClock.now
    private var meter: ResponseMeter
    /// The output of all choices that the node has reserved, if a budget covers the call.
    private var reservedOutput = 0
    /// The stream's usage so far, as the node knows it.
    private var progress = TokenUsage()
    private var translator: ResponseTranslator?
    private var streamEnd = StreamEnd()
    private(set) var contact = ServerState.Contact.unknown
    private var head = GatewayFrame.Head()
    /// Whether the provider may bill the request.
    private var isBillable = false
    /// The status of the provider's latest response; 0 without one.
    private var lastStatus = 0
    /// The output that the node has not received, and whether it has received the head.
    private var unsent: [UInt8] = [], hasBegun = false

    init(
        _ request: ProviderRequest, _ gateway: ModelGateway,
        send: @escaping @Sendable ([GatewayFrame]) async -> Void
    ) {
        (self.request, self.gateway, self.send) = (request, gateway, send)
        meter = ResponseMeter(request, began: began)
    }

    private var deadline: ContinuousClock.Instant { .now + .milliseconds(gateway.configuration.timeoutMs) }

    /// Returns the rest of the response, and how the attempt has ended.
    mutating func run(cap: Int?) async -> (frames: [GatewayFrame], ending: GatewayFrame.Ending) {
        var ending = GatewayFrame.Ending()
        reservedOutput = (cap ?? request.estimate.outputTokens) * request.estimate.choices
        request.cap = cap
        do { try await relay() } catch {
            var failure = Self.failure(for: error)
            // An error before the first token is not billed. A timeout or a lost connection may be.
            if error is AttemptFailure, failure.status != 0, !Self.timeoutStatuses.contains(failure.status), !hasBegun,
                !meter.hasOutput, !meter.hasUsage
            {
                isBillable = false
            }
            if let error = error as? ConnectionError, !error.mayHaveBeenReceived {
                (isBillable, contact) = (false, .unreachable)
            }
            failure.message = String(
                decoding: request.provider.redacting(Array(failure.message.utf8)).prefix(2_000), as: UTF8.self)
            ending.failure = failure
        }
        if isBillable, !request.target.isCount {
            // Speech has no usage, and is billed by its input.
            (ending.usage, ending.isEstimated) = (meter.usage, !meter.hasUsage && request.target != .speech)
            if ending.isEstimated { ending.bound = bound(after: ending.failure) }
            if meter.hasUsage {
                ending.otherUsage = meter.otherUsage
                learn(from: ending.otherUsage.values.reduce(meter.usage) { $0.combined(with: $1, by: -) })
            }
        }
        return (ending.failure == nil || hasBegun ? takeFrames() : [], ending)
    }

    /// Makes the reservations of later calls cover a usage like this one.
    private func learn(from usage: TokenUsage) {
        let (length, route) = (usage.completionTokens / request.estimate.choices, request.offer.route)
        if request.target == .responses, let id = meter.id {
            gateway.responseSizes.withLock { $0.note(usage.total, of: id, at: route.provider) }
        }
        guard length > request.estimate.outputTokens else { return }
        if request.estimate.needsCap {
            gateway.longestOutputs.withLock { $0.note(length, of: route) }
        } else if request.target == .chat {
            gateway.quirks.withLock { $0.confirm([.ignoresCompletionLimit], of: route, now: .now) }
        }
    }

    /// The most that the provider may bill without having reported it; nil if it may use all that the request allows.
    private func bound(after failure: AttemptFailure?) -> TokenUsage? {
        guard request.target.generatesText else { return nil }
        let limit = hasOutgrownReservation ? meter.upperOutputTokens : reservedOutput
        guard let failure else { return meter.bound(limit: limit, isComplete: true) }
        if Self.timeoutStatuses.contains(failure.status), !hasBegun {
            guard Self.timeoutStatuses.contains(lastStatus) else { return nil }
            let length = OutputTally.behindTimeout(after: .now - began)
            var estimate = request.estimate
            estimate.marginTokens = meter.toolTokens
            return estimate.tokens(length: min(length, limit / estimate.choices))
        }
        let mayContinue = request.estimate.outlivesConnection && !request.isStream && Task.isCancelled
        return mayContinue ? nil : meter.bound(limit: limit, isComplete: false)
    }

    /// Whether a response without a limit or a cap is longer than the assumed maximum and all extensions.
    private var hasOutgrownReservation: Bool {
        let assumed = request.estimate.outputTokens * request.estimate.choices
        return request.estimate.needsCap && reservedOutput >= assumed && meter.usage.completionTokens > assumed
            && meter.upperOutputTokens > reservedOutput
    }

    /// Requests more output for a stream that has no length limit. The node ends the call if its budget cannot pay.
    private mutating func extendReservation() async {
        guard hasOutgrownReservation else { return }
        let more = min(meter.upperOutputTokens - reservedOutput + Self.extensionTokens, TokenUsage.range.upperBound)
        reservedOutput += more
        await send([.extend(tokens: TokenUsage(promptTokens: 0, completionTokens: more))])
    }

    /// Tells the node the amount to charge if it loses this gateway, which stops the stream.
    private mutating func takeProgress() -> [GatewayFrame] {
        guard request.isStream, request.target.generatesText, !request.estimate.outlivesConnection else { return [] }
        let bound = meter.bound(limit: reservedOutput, isComplete: false)
        guard bound.completionTokens > progress.completionTokens || bound.promptTokens > progress.promptTokens else {
            return []
        }
        progress.promptTokens = bound.promptTokens
        progress.completionTokens = min(bound.completionTokens + Self.progressTokens, TokenUsage.range.upperBound)
        return [.progress(progress)]
    }

    /// Responds for a provider that cannot count tokens.
    private mutating func respondWithEstimate() {
        head.headers = [
            "Hypha-Route": "\(request.offer.route)", "Hypha-Gateway": gateway.name, "Hypha-Estimated": "true",
        ]
        let object: JSONValue? = request.target == .inputTokens ? .string("response.input_tokens") : .none
        unsent = JSONValue.members(["object": object, "input_tokens": .number(request.estimate.typicalInputTokens)])
            .encoded()
    }

    static func failure(for error: any Error) -> AttemptFailure {
        switch error {
        case let failure as AttemptFailure: failure
        case let error as NodeError: AttemptFailure(.invalid, error.problem)
        case let error as ConnectionError where error.kind == .timedOut:
            AttemptFailure(.transient, "it did not respond in time", status: 504)
        case let error as ConnectionError:
            AttemptFailure(
                .transient,
                "\(error.mayHaveBeenReceived ? "the connection was lost" : "it cannot be reached") (\(error.reason))")
        case is CancellationError: AttemptFailure(.transient, "its gateway has stopped the call")
        default: AttemptFailure(.transient, "it has stopped responding")
        }
    }

    private mutating func takeFrames() -> [GatewayFrame] {
        let pieces = GatewayFrame.pieces(of: exchange(&unsent, with: []))
        guard !exchange(&hasBegun, with: true) else { return pieces }
        return [.head(head)] + pieces
    }

    /// Sends the request until the provider accepts it, or no `Adaptation` is left. Returns nil if the provider's error
    /// is the response for the client. `start` is the part of the body that has been read.
    private mutating func open() async throws -> (response: ResponseReader, start: [UInt8])? {
        var (body, count) = (try await changeRequest { try $0.encode() }, 1)
        while true {
            isBillable = true
            let response = try await post(body)
            let status = response.head.status
            (contact, lastStatus) = (.responded, status)
            noteHeaders(of: response)
            let isSuccess = (200..<300).contains(status)
            let start = isSuccess && !response.hasEvents ? try await response.next(until: deadline) ?? [] : []
            if isSuccess, !ProviderError.isDisguised(start) {
                let (found, route) = (request.adaptation.findings, request.offer.route)
                gateway.quirks.withLock { $0.confirm(found, of: route, now: .now) }
                translator = request.finish()
                meter = ResponseMeter(request, began: began)
                return (response, start)
            }
            isBillable = Self.timeoutStatuses.contains(status)
            let error = ProviderError(status: status, body: start + ((try? await response.body(until: deadline)) ?? []))
            try Task.checkCancellation()
            if request.target.isCount, error.isUnknownPath {
                respondWithEstimate()
                return nil
            }
            guard count < Adaptation.maximumRequests,
                let adapted = try await changeRequest({ [body] in try $0.adapt(body, to: error) })
            else {
                unsent = try error.response(
                    from: request.provider, at: request.target, for: request.offer.endpoint,
                    retryAfterMs: Self.retryAfterMs(of: response))
                head.status = status
                return nil
            }
            (body, count) = (adapted, count + 1)
        }
    }

    private mutating func changeRequest<Value: Sendable>(
        _ change: @escaping @Sendable (inout ProviderRequest) throws -> Value
    ) async throws -> Value {
        let value: Value
        (value, request) = try await gateway.lanes.run(for: request.offer) { [request] in
            var request = request
            return (try change(&request), request)
        }
        return value
    }

    /// A request that may have been accepted is never sent twice, because only one is reserved.
    private func post(_ body: [UInt8]) async throws -> ResponseReader {
        let (head, isSmall) = (request.head(bodyBytes: body.count), body.count <= Self.smallBodyBytes)
        return try await gateway.pool.send(
            isSmall ? head + body : head, followedBy: isSmall ? nil : StreamedBody(body, timeout: deadline - .now),
            to: request.provider.server, mayResend: false, until: deadline)
    }

    private static func retryAfterMs(of response: ResponseReader) -> Int? {
        let asked =
            response.header("retry-after-ms").flatMap { Double($0) }
            ?? response.header("retry-after").flatMap { Double($0) }.map { $0 * 1_000 }
        return asked.flatMap { $0.isNaN ? nil : $0.whole(in: 0...60_000) }
    }

    private mutating func noteHeaders(of response: ResponseReader) {
        head.headers = ["Hypha-Route": "\(request.offer.route)", "Hypha-Gateway": gateway.name]
        head.headers["Hypha-Dropped"] = request.dropped.header
        head.headers["Hypha-Max-Tokens"] = (request.loweredLength ?? request.cap).map { "\($0)" }
        head.headers["Hypha-Max-Tool-Calls"] = request.hostedTools.addedLimit.map { "\($0)" }
        let relayed = response.headers.filter { name, value in
            Self.relayedHeaders.contains(where: name.hasPrefix) && name.utf8.count + value.utf8.count <= 256
                && name.utf8.allSatisfy(\.isInIdentifier) && value.utf8.allSatisfy { (32..<127).contains($0) }
                && !request.provider.revealsSecret(value)
        }
        for (name, value) in relayed.prefix(32) { head.headers[Name(name)] = value }
        head.headers = head.headers.filter { (1...Name.maximumBytes).contains($0.value.utf8.count) }
    }

    private mutating func relay() async throws {
        if request.target.isCount, !request.provider.speaks(request.target.isAnthropic ? .messages : .responses) {
            return respondWithEstimate()
        }
        guard let (response, start) = try await open() else { return }
        let type = response.header("content-type") ?? "application/json"
        // SDKs read the events of a stream whatever its type is.
        if response.hasEvents
            || request.isStream && ["data:", "event:", ":"].contains(where: { start.starts(with: $0.utf8) })
        {
            return try await relayEvents(response, start: start)
        }
        unsent = start
        head.contentType = type.isEmpty || type.utf8.count > 256 ? "application/octet-stream" : type
        guard request.target != .speech || type.contains("json") else {
            head.isStream = true
            await send(takeFrames())
            while let piece = try await response.next(until: deadline) {
                unsent = piece
                await send(takeFrames())
            }
            return
        }
        unsent += try await response.body(until: deadline)
        guard let value = JSONValue(response: unsent) else {
            // A transcription can be plain text.
            guard request.target.isMultipart else {
                throw AttemptFailure(.transient, "its response is not JSON")
            }
            return
        }
        if request.target.isCount, value["input_tokens"] == nil { return respondWithEstimate() }
        checkDialect(of: value)
        try meter.read(response: value)
        guard var translator = translator.take() else {
            unsent = request.objects?.sign(value)?.encoded() ?? unsent
            unsent = request.tagger?.tag(unsent, value) ?? unsent
            return
        }
        guard value["choices"] ?? value["content"] != nil else {
            throw AttemptFailure(.transient, "its response has no output")
        }
        let events = try translator.translate(value) + translator.finish(usage: meter.usage)
        (head.isStream, unsent) = (request.isStream, request.isStream ? events : translator.body.encoded())
        head.contentType = request.isStream ? GatewayFrame.Head.eventStream.contentType : "application/json"
    }

    /// A response in the wrong dialect may have been billed, so it is translated instead of being requested again.
    private mutating func checkDialect(of value: JSONValue) {
        guard let needed = request.translator(forUnexpected: value) else { return }
        let offer = request.offer
        gateway.quirks.withLock { $0.confirm([.lacks(offer.endpoint)], of: offer.route, now: .now) }
        (translator, meter) = (needed, ResponseMeter(request, began: began))
    }

    private mutating func relayEvents(_ response: ResponseReader, start: [UInt8]) async throws {
        let isWanted = request.isStream || translator == nil
        (head.isStream, head.contentType) = (
            isWanted, isWanted ? GatewayFrame.Head.eventStream.contentType : "application/json"
        )
        var (parser, total, hasOutput, isComplete) = (ServerEvents(), 0, false, false)
        var quietSince = ContinuousClock.now
        while !isComplete, let piece = total < start.count ? start : try await response.next(until: deadline) {
            total += piece.count
            guard parser.pendingBytes + unsent.count <= Self.maximumEventBytes,
                translator == nil || total <= Self.maximumTranslatedBytes
            else {
                throw AttemptFailure(.refused, "its response is too large")
            }
            var isAlive = false
            for event in parser.events(in: piece[...]) where !isComplete {
                switch try take(event) {
                case .keepAlive: isAlive = true
                case .preamble, .usageOnly: break
                case .output: hasOutput = true
                case .last: isComplete = true
                }
            }
            if !isComplete, !meter.hasUsage { await extendReservation() }
            guard isWanted, !isComplete else { continue }
            let report = takeProgress()
            if hasOutput, !unsent.isEmpty {
                await send(report + takeFrames())
                quietSince = .now
                continue
            }
            if !report.isEmpty { await send(report) }
            if isAlive || .now - quietSince > Self.patience {
                await send([
                    .keepAlive(headers: hasBegun ? [:] : head.headers.filter { Self.earlyHeaders.contains($0.key) })
                ])
                quietSince = .now
            }
        }
        if request.target.generatesText { try streamEnd.check() }
        if var translator = translator.take() {
            unsent += translator.finish(usage: meter.usage)
            if !isWanted { unsent = translator.body.encoded() }
        } else if !isComplete, request.target == .messages {
            unsent += serverEvent(["type": "message_stop"], named: "message_stop")
        } else if !isComplete, request.target.generatesText {
            unsent += "data: [DONE]\n\n".utf8
        }
        // Read the end of the body, so that the connection can be used again.
        Task { try? await response.body(until: .now + .seconds(1)) }
    }

    /// Adds the client's version of an event to `unsent`.
    private mutating func take(_ event: ServerEvents.Event) throws(AttemptFailure) -> ResponseMeter.Event {
        let value = JSONValue(response: event.data)
        if let value { checkDialect(of: value) }
        let role: ResponseMeter.Event =
            if let value { try meter.read(event: value) } else if event.data.isEmpty { .keepAlive } else {
                event.data.elementsEqual("[DONE]".utf8) ? .last : .output
            }
        if let value { streamEnd.read(value) }
        // SDKs stop reading at the last event, so they would miss an error after it.
        if role == .last, request.target.generatesText { try streamEnd.check() }
        if translator != nil {
            guard value != nil || role != .output else {
                throw AttemptFailure(.transient, "an event of its stream is not JSON")
            }
            // Azure begins with a chunk that has only the results of its content filter.
            if let value, role != .keepAlive, value["id"] != "" { unsent += try translator?.translate(value) ?? [] }
        } else if role != .usageOnly || request.includesUsage, role != .keepAlive || hasBegun || !event.data.isEmpty {
            let signed = request.objects?.sign(value ?? .null)?.encoded()
            let tagged = request.tagger?.tag(event: signed ?? event.data, value ?? .null)
            unsent += (tagged ?? signed).map(event.replacingData) ?? event.raw
        }
        return role
    }
}

extension ResponseReader {
    fileprivate nonisolated var hasEvents: Bool { header("content-type")?.hasPrefix("text/event-stream") == true }
}
