import API
import CRDT
import Engine
import Gossip
import JSON

/// Posting and reading SEMP and bus events, and reading the signals that SEMP events leave behind. The engine keeps them all,
/// because it needs them itself; this service has no state.
package struct Events: Service {
    package typealias Request = EventsRequest

    package init() {}

    package func answer(
        _ request: EventsRequest, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        switch request {
        case .post where Self.isArray(body):
            let results = try engine.postList(body, &reaction)
            reaction.reply(call.id) { $0 += results }
        case .postLines:
            let results = try engine.postLines(body, &reaction)
            reaction.reply(call.id) { $0 += results }
        case .post:
            let posted = try engine.postEvent(body, &reaction)
            reaction.reply(call.id, posted: posted)
        case .newest(let page):
            var found = EventPage()
            let slice = engine.meter.slice(steps: EventPage.searchSteps)
            engine.index.descending(before: try engine.stamp(before: page.before), log: engine.cluster.log) {
                position in
                guard found.positions.count < page.limit else { return false }
                if engine.isReadable(position, for: call.caller) { found.positions.append(position) }
                if engine.meter.isOver(slice) { found.next = engine.cluster.log.stamp(at: position) }
                return found.next == nil
            }
            engine.reply(call.id, events: found, &reaction)
        case .event(let text):
            guard let id = UUID(text), let position = engine.index.newest(id, log: engine.cluster.log),
                engine.isReadable(position, for: call.caller), !engine.index.kind(at: position).isPrivate
            else { throw .notFound("no event \(text.shown) is stored here; it may be older than what is kept") }
            reaction.reply(call.id) { out in
                engine.readEvent(at: position, for: call.caller) { out.append(copying: $0) }
            }
        case .inScope(let scope, let page):
            let text = JSONText.canonical(scope)
            let candidates = engine.index.candidates(.semp, address: text.span.bytes)
            try Self.list(candidates, .semp, { $0.address }, text, page, call, engine, &reaction)
        case .inTrace(let trace, let page):
            let text = JSONText.canonical(trace)
            let candidates = engine.index.candidates(trace: text.span.bytes)
            // Events of other kinds have it as their correlation id.
            let found = engine.page(candidates, before: try engine.stamp(before: page.before), most: page.limit) {
                !$0.kind.isForMembers && $1.extracting($0.kind == .semp ? $0.trace : $0.correlation).isEqual(to: text)
            }
            engine.reply(call.id, events: found, &reaction)
        case .onTopic(let topic, let page):
            let text = JSONText.canonical(topic)
            let candidates = engine.index.candidates(.bus, address: text.span.bytes)
            guard !candidates.isEmpty || AddressPattern.isAddress(text.span.bytes) else {
                throw .notFound(
                    "\"\(topic.shown)\" is not a topic; name one topic, or give a pattern to GET /api/stream")
            }
            try Self.list(candidates, .bus, { $0.address }, text, page, call, engine, &reaction)
        case .stream(let wanted):
            let filter = try Filter(
                scope: wanted.scope, topic: wanted.topic, types: wanted.types, agents: wanted.agents,
                payload: wanted.payload)
            try engine.openStream(call.id, filter, cursor: wanted.cursor, agent: wanted.agent, &reaction)
        case .signals(let scope, let pattern, let minimum, let at):
            let atMs = try Self.moment(at, engine, reaction)
            let found = try Self.signals(scope: scope, pattern: pattern, minimum: minimum ?? 0, atMs: atMs, engine)
            reaction.reply(call.id, Reply(status: 200, tick: atMs), list: found, atMost: .max) { signal, out in
                guard call.caller.may(.read, .scope, signal.scope.span.bytes) else { return false }
                engine.append(signal: signal.pattern, in: signal.scope, signal.reading, atMs: atMs, into: &out)
                return true
            }
        case .signal(let scope, let pattern, let at):
            let atMs = try Self.moment(at, engine, reaction)
            let (scopeText, patternText) = (JSONText.canonical(scope), JSONText.canonical(pattern))
            let reading = engine.signals.reading(
                scope: scopeText.span.bytes, pattern: patternText.span.bytes, atMs: atMs)
            guard let reading else {
                throw .notFound("no signal for pattern \"\(pattern.shown)\" in scope \"\(scope.shown)\" at that time")
            }
            reaction.reply(call.id, Reply(status: 200, tick: atMs)) { out in
                engine.append(signal: patternText, in: scopeText, reading, atMs: atMs, into: &out)
            }
        }
    }

    /// The signals of a list. They have no pages, so a list that is too long is refused.
    private static func signals(
        scope: String?, pattern: String?, minimum: Double, atMs: UInt64, _ engine: borrowing Engine
    ) throws(NodeError) -> [SignalMap.Entry] {
        let scope = scope.map { JSONText.canonical($0) }
        var scanned = engine.signals.count
        if let scope { scanned = pattern == nil ? engine.signals.count(scope: scope.span.bytes) : 1 }
        try engine.meter.require(steps: scanned, for: "reading all these signals")
        let found = engine.signals.entries(
            scope: scope, pattern: pattern.map { JSONText.canonical($0) }, minimumStrength: minimum, atMs: atMs,
            atMost: Query.maximumLimit + 1)
        let bytes = found.reduce(0) { $0 + $1.scope.count + $1.pattern.count }
        guard found.count <= Query.maximumLimit, bytes <= Reaction.longListBytes else {
            throw NodeError(
                status: 422, message: "too many signals for one response; narrow it with scope, pattern or min_strength"
            )
        }
        engine.meter.charge(steps: 20 * found.count, bytes: bytes)
        return found
    }

    private static func isArray(_ body: RawSpan) -> Bool {
        var scanner = JSONScanner(body)
        return (try? scanner.peek(body)) == .array
    }

    /// Answers with the newest of the candidates that have this text there. Candidates may only share its hash.
    private static func list(
        _ candidates: [Int], _ kind: EventKind, _ part: (EventView) -> Range<Int>, _ text: [UInt8],
        _ page: PageRequest, _ call: Call, _ engine: borrowing Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let before = try engine.stamp(before: page.before)
        let found = engine.page(candidates, before: before, most: page.limit) { view, json in
            view.kind == kind && json.extracting(part(view)).isEqual(to: text)
        }
        engine.reply(call.id, events: found, &reaction)
    }

    /// The moment at which signals are read; nil is now. What older operations did was folded together, so signals cannot
    /// be read there.
    private static func moment(
        _ at: UInt64?, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) -> UInt64 {
        let leads = engine.documents.leads
        let atMs = at.map(leads.stampMs(atWallMs:)) ?? engine.cluster.stampMs(reaction.now)
        guard atMs >= engine.signals.oldestReadableMs else {
            throw .gone(
                "signals can be read back to \(leads.wallMs(atStampMs: engine.signals.oldestReadableMs)) ms since the Unix epoch; ask for a later "
                    + "moment")
        }
        return atMs
    }
}
