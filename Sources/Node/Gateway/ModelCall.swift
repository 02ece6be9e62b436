import HyphaClient
import CLISupport
import JSON
import Synchronization
import Transport

/// Where the answer to a request goes, as it comes.
struct AnswerSink {
    /// A whole answer.
    let answer: (_ status: Int, _ body: [UInt8]) -> Void
    /// An event stream begins; then come pieces of it, and its end. It breaks off if the answer did.
    let begin: () -> Void
    let piece: ([UInt8]) -> Void
    let end: (_ isComplete: Bool) -> Void
    var isCancelled: () -> Bool = { false }
}

/// One question to a model: finds who answers it, tries again, goes on to the next provider, and counts what it took.
struct ModelCall {
    /// What a question took, as the provider says, or else about so much.
    struct Usage: Equatable {
        static let range = 0...1 << 40
        var promptTokens: Int
        var completionTokens: Int
    }

    let gateway: ModelGateway
    /// Behind `/v1`: `/chat/completions`.
    let path: String
    let body: JSONValue
    let asker: Asker
    var sink: AnswerSink

    /// Who asks, and for which task.
    struct Asker: Equatable, Sendable {
        var agent = ""
        var task: String?
        /// Which attempt at the task it is.
        var attempt = ""
        /// For how many seconds an answer may be given again; 0 for never.
        var cacheSeconds = 0
    }

    /// What has become of one attempt.
    private enum Attempt {
        case done
        /// Another attempt may help, perhaps after a pause that the provider named.
        case retry(status: Int, String, afterMs: Int?)
        /// This provider does not take it; another one may.
        case next(status: Int, String)
        /// The request is wrong: whoever asked gets the provider's words.
        case refused(status: Int, [UInt8])
    }

    static func error(_ message: String, type: String, code: JSONValue = .null) -> [UInt8] {
        JSONValue.members([
            "error": ["message": .string(message), "type": .string(type), "param": .null, "code": code]
        ]).encoded()
    }

    private var isStream: Bool { body["stream"] == .bool(true) }

    /// Answers what was answered before, if that may be, or else asks.
    func perform() {
        gateway.count("requests")
        guard asker.cacheSeconds > 0 || asker.task != nil else { return ask() }
        let question = KeptAnswers.Question(
            path: path, body: body.encoded(), task: asker.task.map { "\($0)@\(asker.attempt)" })
        if let known = gateway.answers.answer(to: question), known.isStream == isStream {
            gateway.count("answered_again")
            guard isStream else { return sink.answer(200, known.body) }
            sink.begin()
            sink.piece(known.body)
            return sink.end(true)
        }
        var pieces: [UInt8] = []
        // Caches the response before `finish` completes it, because the client may repeat the request at once.
        func keep(_ body: [UInt8], isStream: Bool, finish: () -> Void) {
            let answer = KeptAnswers.Answer(isStream: isStream, body: body)
            if asker.cacheSeconds > 0 { gateway.answers.keep(answer, to: question, forSeconds: asker.cacheSeconds) }
            finish()
            gateway.answers.keepForTask(answer, to: question)
        }
        var call = self
        call.sink = AnswerSink(
            answer: { status, body in
                guard status == 200 else { return sink.answer(status, body) }
                keep(body, isStream: false) { sink.answer(status, body) }
            }, begin: sink.begin,
            piece: { piece in
                sink.piece(piece)
                pieces += piece
            },
            end: { isComplete in
                guard isComplete else { return sink.end(false) }
                keep(pieces, isStream: true) { sink.end(true) }
            }, isCancelled: sink.isCancelled)
        call.ask()
    }

    private func ask() {
        let model = body["model"]?.string ?? ""
        let routes = gateway.router.withLock { $0.routes(model, nowMs: WallClock.milliseconds()) }
        guard !routes.isEmpty else {
            let known = gateway.configuration.models.keys.sorted().joined(separator: ", ")
            let message = "there is no model \(model); this gateway has \(known)"
            return sink.answer(404, Self.error(message, type: "invalid_request_error", code: "model_not_found"))
        }
        let expected = Usage(
            promptTokens: body.encoded().count / 4,
            completionTokens: (body["max_completion_tokens"]?.double ?? body["max_tokens"]?.double ?? 1_000)
                .whole(in: Usage.range))
        let reservation: String?
        do { reservation = try gateway.accounts.reserve(asker, model: routes[0].model, expected) } catch {
            gateway.count("over_budget")
            return sink.answer(429, Self.error(error.reason, type: "insufficient_quota", code: "insufficient_quota"))
        }
        var used: (model: String, usage: Usage)?
        defer { gateway.accounts.settle(reservation, asker, used) }
        var last = (status: 502, text: "")
        for route in routes {
            guard let provider = gateway.configuration.providers[route.provider] else { continue }
            var attempt = 1
            while true {
                let result = ask(provider, route.model) { used = (route.model, $0) }
                let now = WallClock.milliseconds()
                switch result {
                case .done:
                    return gateway.router.withLock { $0.note(provider.name, succeeded: true, nowMs: now) }
                case .refused(let status, let text):
                    gateway.router.withLock { $0.note(provider.name, succeeded: true, nowMs: now) }
                    return sink.answer(status, text)
                case .next(let status, let text): last = (status, "\(provider.name) \(text)")
                case .retry(let status, let text, let afterMs):
                    last = (status, "\(provider.name) \(text)")
                    gateway.count("retries")
                    let delay = gateway.router.withLock { router in
                        router.note(provider.name, succeeded: false, nowMs: now)
                        return router.delayMs(after: attempt, asked: afterMs)
                    }
                    attempt += 1
                    if attempt <= gateway.configuration.retry.attempts, pause(delay) { continue }
                }
                break
            }
            if sink.isCancelled() { return }
        }
        gateway.count("failures")
        let type = last.status == 429 ? "rate_limit_error" : "api_error"
        sink.answer(last.status == 429 ? 429 : 502, Self.error("no provider answers: \(last.text)", type: type))
    }

    /// Waits; false if nobody needs the answer any more.
    private func pause(_ milliseconds: Int) -> Bool {
        let end = Deadline(milliseconds: milliseconds)
        while end.remainingMs > 0 {
            if sink.isCancelled() { return false }
            _ = Semaphore().wait(milliseconds: min(100, end.remainingMs))
        }
        return true
    }

    // MARK: - One attempt

    private func ask(
        _ provider: GatewayConfiguration.Provider, _ model: String, _ count: (Usage) -> Void
    ) -> Attempt {
        let isTranslated = provider.kind == .anthropic
        guard !isTranslated || path == "/chat/completions" else { return .next(status: 404, "has no \(path)") }
        var answer = Answer(
            isTranslated: isTranslated, isStream: isStream,
            wantsUsage: body["stream_options"]?["include_usage"] == .bool(true), sink: sink)
        let request = UpstreamRequest(
            pool: gateway.pool, node: provider.node, path: provider.path + (isTranslated ? "/messages" : path),
            headers: isTranslated
                ? "x-api-key: \(provider.key)\r\nanthropic-version: \(Anthropic.version)\r\n"
                : provider.key.isEmpty ? "" : "Authorization: Bearer \(provider.key)\r\n",
            body: (isTranslated ? Anthropic.request(body, model: model) : Self.request(body, model: model)).encoded(),
            timeoutMs: gateway.configuration.timeoutMs, isCancelled: sink.isCancelled)
        do throws(UpstreamFailure) {
            try request.send(begin: { answer.begin($0, $1) }, take: { answer.take($0) })
            try answer.finish()
        } catch {
            guard answer.hasBegun || error == .cancelled else { return .retry(status: 502, error.text, afterMs: nil) }
            // The tokens so far count, whichever side has disconnected.
            count(answer.usage ?? estimate(answer.bytes))
            guard error != .cancelled else { return .done }
            gateway.count("broken_streams")
            answer.breakOff("\(provider.name) \(error.text)")
            return .done
        }
        switch answer.status {
        case 200..<300:
            count(answer.usage ?? estimate(answer.bytes))
            return .done
        case 408, 409, 429, 500...:
            return .retry(
                status: answer.status, "answers with \(answer.status): \(answer.message)", afterMs: answer.retryAfterMs)
        case 401, 403:
            return .next(status: 502, "refuses the key of this gateway (\(answer.status)); see \(provider.keyVariable)")
        case 404: return .next(status: 404, "answers with 404: \(answer.message)")
        default: return .refused(status: answer.status, answer.body)
        }
    }

    private func estimate(_ bytes: Int) -> Usage {
        Usage(promptTokens: body.encoded().count / 4, completionTokens: bytes / 4)
    }

    /// The same request for another model. Streams always end with their usage: without it, nobody knows what they cost.
    private static func request(_ body: JSONValue, model: String) -> JSONValue {
        guard case .object(var members) = body else { return body }
        members.removeAll { $0.key == "model" }
        members.insert(("model", .string(model)), at: 0)
        if body["stream"] == .bool(true), body["messages"] != nil {
            members.removeAll { $0.key == "stream_options" }
            let options = (body["stream_options"] ?? .object([])).merging(["include_usage": .bool(true)])
            members.append(("stream_options", options))
        }
        return .object(members)
    }

    /// The answer of a provider as it comes, passed on at once where it is a stream.
    private struct Answer {
        let isTranslated: Bool
        let isStream: Bool
        let wantsUsage: Bool
        let sink: AnswerSink
        var status = 0
        var retryAfterMs: Int?
        var body: [UInt8] = []
        var usage: Usage?
        /// The client has got something.
        var hasBegun = false
        /// Bytes that came of a stream.
        var bytes = 0
        var events = ServerEvents()
        var isComplete = false
        var translation = Anthropic.Stream(createdS: Int(WallClock.milliseconds() / 1_000))

        private var isPassedOn: Bool { isStream && status == 200 }

        mutating func begin(_ head: HTTPResponseHead, _ bytes: RawSpan) {
            status = head.status
            func number(_ name: StaticString) -> Double? {
                head.header(name, in: bytes).flatMap { Double(bytes.text($0)) }
            }
            retryAfterMs = (number("retry-after-ms") ?? number("retry-after").map { $0 * 1_000 }).map {
                $0.whole(in: 0...60_000)
            }
        }

        mutating func take(_ piece: ArraySlice<UInt8>) {
            bytes += piece.count
            guard isPassedOn else {
                if body.count < 64 << 20 { body += piece }
                return
            }
            var found: [ArraySlice<UInt8>] = []
            events.feed(piece) { found.append($0) }
            for event in found { pass(event) }
        }

        private mutating func pass(_ event: ArraySlice<UInt8>) {
            if event.elementsEqual("[DONE]".utf8) {
                isComplete = true
                return
            }
            guard isTranslated else {
                if event.firstRange(of: Array("\"usage\":{".utf8)) != nil
                    || event.firstRange(of: Array("\"usage\": {".utf8)) != nil
                {
                    let value = try? JSONValue(Array(event))
                    usage = ModelCall.usage(value?["usage"]) ?? usage
                    if value?["choices"]?.elements?.isEmpty ?? false, !wantsUsage { return }
                }
                return send(event)
            }
            guard let value = try? JSONValue(Array(event)) else { return }
            if value["type"] == "message_stop" { isComplete = true }
            for chunk in translation.translate(value) {
                if let found = ModelCall.usage(chunk["usage"]) {
                    usage = found
                    if !wantsUsage { continue }
                }
                send(chunk.encoded()[...])
            }
        }

        private mutating func send(_ data: ArraySlice<UInt8>) {
            if !hasBegun { sink.begin() }
            hasBegun = true
            sink.piece(Array("data: ".utf8) + data + [10, 10])
        }

        /// The provider has said everything.
        mutating func finish() throws(UpstreamFailure) {
            if isPassedOn {
                guard isComplete else { throw .brokenOff("the stream has no end") }
                send(ArraySlice("[DONE]".utf8))
                return sink.end(true)
            }
            guard status == 200 else { return }
            guard let value = try? JSONValue(body) else { throw .brokenOff("the answer is no JSON") }
            if isTranslated {
                body = Anthropic.answer(value, createdS: Int(WallClock.milliseconds() / 1_000)).encoded()
            }
            usage = ModelCall.usage(value["usage"])
            hasBegun = true
            sink.answer(200, body)
        }

        /// The stream ends here, and the client has to see that it is not whole.
        func breakOff(_ reason: String) {
            sink.piece(Array("data: ".utf8) + ModelCall.error(reason, type: "api_error") + [10, 10])
            sink.end(false)
        }

        var message: String {
            let value = try? JSONValue(body)
            let text =
                value?["error"]?["message"]?.string ?? value?["message"]?.string
                ?? String(decoding: body.prefix(300), as: UTF8.self)
            return printable(text)
        }
    }

    /// Reads what a provider says about tokens, in either way.
    static func usage(_ value: JSONValue?) -> Usage? {
        guard let prompt = value?["prompt_tokens"]?.double ?? value?["input_tokens"]?.double else { return nil }
        let completion = value?["completion_tokens"]?.double ?? value?["output_tokens"]?.double ?? 0
        return Usage(promptTokens: prompt.whole(in: Usage.range), completionTokens: completion.whole(in: Usage.range))
    }
}
