import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Posting and reading SEMP and bus events, and reading the signals that SEMP events leave behind. The engine keeps them all,
/// because it needs them itself; this service has no state.
package struct Events: Service {
    package typealias Request = EventsRequest

    package init() {}

    package func answer(
        _ request: EventsRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .post where Self.isArray(body):
            let results = try tx.postList(body)
            reaction.reply(call.id) { $0 += results }
        case .postLines:
            let results = try tx.postLines(body)
            reaction.reply(call.id) { $0 += results }
        case .post:
            let posted = try tx.posting.post(body)
            reaction.reply(call.id, posted: posted)
        case .newest(let page):
            var found = EventPage()
            let slice = tx.meter.slice(steps: EventPage.searchSteps)
            tx.events.index.descending(before: try tx.events.stamp(before: page.before), log: tx.cluster.log) {
                position in
                guard found.positions.count < page.limit else { return false }
                if tx.events.isReadable(position, for: tx.caller) { found.positions.append(position) }
                if tx.meter.isOver(slice) { found.next = tx.events.stamp(at: position) }
                return found.next == nil
            }
            tx.reply(call.id, events: found)
        case .event(let text):
            guard let id = UUID(text), let position = tx.events.position(of: id),
                tx.events.isReadable(position, for: tx.caller), !tx.events.index.kind(at: position).isPrivate
            else { throw .notFound("no event \(text.shown) is stored here; it may be older than what is kept") }
            reaction.reply(call.id) { out in
                tx.events.read(at: position, for: tx.caller) { out.append(copying: $0) }
            }
        case .inScope(let scope, let page):
            let text = JSONText.canonical(scope)
            let candidates = tx.events.index.candidates(.semp, address: text.span.bytes)
            try Self.list(candidates, .semp, { $0.address }, text, page, call, &tx)
        case .inTrace(let trace, let page):
            let text = JSONText.canonical(trace)
            let candidates = tx.events.index.candidates(trace: text.span.bytes)
            // Events of other kinds have it as their correlation id.
            let found = tx.events.page(candidates, before: try tx.events.stamp(before: page.before), most: page.limit) {
                !$0.kind.isForMembers && $1.extracting($0.kind == .semp ? $0.trace : $0.correlation).isEqual(to: text)
            }
            tx.reply(call.id, events: found)
        case .onTopic(let topic, let page):
            let text = JSONText.canonical(topic)
            let candidates = tx.events.index.candidates(.bus, address: text.span.bytes)
            guard !candidates.isEmpty || AddressPattern.isAddress(text.span.bytes) else {
                throw .notFound(
                    "\"\(topic.shown)\" is not a topic; name one topic, or give a pattern to GET /api/stream")
            }
            try Self.list(candidates, .bus, { $0.address }, text, page, call, &tx)
        case .stream(let wanted):
            let filter = try Filter(
                scope: wanted.scope, topic: wanted.topic, types: wanted.types, agents: wanted.agents,
                payload: wanted.payload)
            try tx.openStream(call.id, filter, cursor: wanted.cursor, agent: wanted.agent)
        case .signals(let scope, let pattern, let minimum, let at):
            let atMs = try Self.moment(at, tx)
            let found = try Self.signals(scope: scope, pattern: pattern, minimum: minimum ?? 0, atMs: atMs, tx)
            reaction.reply(call.id, Reply(status: 200, tick: atMs), list: found, atMost: .max) { signal, out in
                guard tx.caller.may(.read, .scope, signal.scope.span.bytes) else { return false }
                tx.append(signal: signal.pattern, in: signal.scope, signal.reading, atMs: atMs, into: &out)
                return true
            }
        case .signal(let scope, let pattern, let at):
            let atMs = try Self.moment(at, tx)
            let (scopeText, patternText) = (JSONText.canonical(scope), JSONText.canonical(pattern))
            let reading = tx.events.signals.reading(
                scope: scopeText.span.bytes, pattern: patternText.span.bytes, atMs: atMs)
            guard let reading else {
                throw .notFound("no signal for pattern \"\(pattern.shown)\" in scope \"\(scope.shown)\" at that time")
            }
            reaction.reply(call.id, Reply(status: 200, tick: atMs)) { out in
                tx.append(signal: patternText, in: scopeText, reading, atMs: atMs, into: &out)
            }
        }
    }

    /// The signals of a list. They have no pages, so a list that is too long is refused.
    private static func signals(
        scope: String?, pattern: String?, minimum: Double, atMs: UInt64, _ tx: borrowing Transaction
    ) throws(NodeError) -> [SignalMap.Entry] {
        let scope = scope.map { JSONText.canonical($0) }
        var scanned = tx.events.signals.count
        if let scope { scanned = pattern == nil ? tx.events.signals.count(scope: scope.span.bytes) : 1 }
        try tx.meter.require(steps: scanned, for: "reading all these signals")
        let found = tx.events.signals.entries(
            scope: scope, pattern: pattern.map { JSONText.canonical($0) }, minimumStrength: minimum, atMs: atMs,
            atMost: Paging.maximumLimit + 1)
        let bytes = found.reduce(0) { $0 + $1.scope.count + $1.pattern.count }
        guard found.count <= Paging.maximumLimit, bytes <= Paging.maximumBulkBytes else {
            throw NodeError(
                status: 422, message: "too many signals for one response; narrow it with scope, pattern or min_strength"
            )
        }
        tx.meter.charge(steps: 20 * found.count, bytes: bytes)
        return found
    }

    private static func isArray(_ body: RawSpan) -> Bool {
        var scanner = JSONScanner(body)
        return (try? scanner.peek(body)) == .array
    }

    /// Answers with the newest of the candidates that have this text there. Candidates may only share its hash.
    private static func list(
        _ candidates: [Int], _ kind: EventKind, _ part: (EventView) -> Range<Int>, _ text: [UInt8],
        _ page: PageRequest, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        let before = try tx.events.stamp(before: page.before)
        let found = tx.events.page(candidates, before: before, most: page.limit) { view, json in
            view.kind == kind && json.extracting(part(view)).isEqual(to: text)
        }
        tx.reply(call.id, events: found)
    }

    /// The moment at which signals are read; nil is now. What older operations did was folded together, so signals cannot
    /// be read there.
    private static func moment(
        _ at: UInt64?, _ tx: borrowing Transaction
    ) throws(NodeError) -> UInt64 {
        let leads = tx.documents.leads
        let atMs = at.map(leads.stampMs(atWallMs:)) ?? tx.cluster.stampMs
        guard atMs >= tx.events.signals.oldestReadableMs else {
            throw .gone(
                "signals can be read back to \(leads.wallMs(atStampMs: tx.events.signals.oldestReadableMs)) ms since the Unix epoch; ask for a later "
                    + "moment")
        }
        return atMs
    }
}
