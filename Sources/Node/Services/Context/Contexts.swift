import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Shared context (docs/guides/context.md). A namespace is a document, and each key is a field of it with `{value, agent_name, at}`.
/// Every change is published on the namespace's own topic, and these events are its history.
///
/// A write under a condition is decided by the key's coordinator; all others are carried out by the node that was asked.
package struct Contexts: DecidingService {
    package typealias Request = ContextRequest

    package var commands = ForwardedCommands<ContextCommand>()
    var expiries = ReconcileQueue(.contextExpiry)

    package static let declarations = Declarations(
        reportedFields: [.context: .all], reports: [Report(topicPrefix, on: .context, .restOfTopic)])

    /// The most bytes of one value, so that the event about a change can hold the old and the new one.
    static let maximumValueBytes = 512 << 10
    /// The deepest value. The event about it holds it two levels down, and JSON may have 128.
    static let maximumDepth = 100
    /// Words that stand in place of a key in a path.
    private static let reservedKeys = ["history", "watch"]
    private static let keyPrefix = "key/"
    private static let topicPrefix = "ContextEvents."

    var maximumNamespaces = 10_000
    /// The most keys of one namespace: a new one costs a walk over all of them.
    var maximumKeys = 10_000

    /// The names of all namespaces, as bytes: texts that look alike in Unicode are different names.
    private var names: Set<[UInt8]> = []
    /// The state was replaced: `names` is read again by the next request.
    private var isStale = true
    private var search = ContextSearch()
    /// Writes refused because there are too many namespaces, or too many keys in one.
    private var refused = 0

    package init() {}

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        expiries.note(change)
        switch change {
        case .document(.context, let key):
            if tx.documents.exists(DocumentKind.context.name(key)) { names.insert(key) } else { names.remove(key) }
        case .everything: (isStale, search) = (true, ContextSearch())
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        expiries.note(occurrence)
        noticeCommands(occurrence, &tx)
    }

    package mutating func advance(_ tx: inout Transaction) {
        advanceCommands(&tx)
        while let (namespace, _) = expiries.next(tx) { expire(namespace, &tx) }
    }

    package var wake: Instant? { .earliest(commands.wake, expiries.wake) }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("context_namespaces", "Namespaces of shared context.", names.count)
        out.gauge("context_search_bytes", "Memory of the indexes of searched namespaces.", search.byteCount)
        out.counter("context_refused_total", "Writes of context refused at a bound.", refused)
    }

    package mutating func answer(
        _ request: ContextRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        readNames(tx)
        switch request {
        case .namespaces(let after, let limit):
            let shown = names.filter { tx.may(.read, .context, String(decoding: $0, as: UTF8.self)) }
            let page = Self.page(shown.sorted { $0.lexicographicallyPrecedes($1) }, after: after, limit)
            let documents = tx.documents
            let list = page.map { name in
                JSONValue.object([
                    ("namespace", .string(name)), ("keys", .number(Self.keyCount(of: name, documents))),
                ])
            }
            reaction.reply(call.id, .array(list))
        case .entries(let namespace, let words, let after, let limit, let withValues):
            try Self.check(namespace: namespace)
            let (documents, meter) = (tx.documents, tx.meter)
            var page: [String]
            if let words {
                let name = DocumentKind.context.name(namespace)
                let found = try search.find(words, in: name, prefix: Self.keyPrefix, documents, meter)
                page = Array(found.prefix(limit))
            } else {
                page = Self.page(Self.keys(of: namespace, documents), after: after, limit)
            }
            let nowMs = tx.nowMs
            reaction.reply(call.id, list: page, atMost: Paging.maximumBulkBytes, within: meter) { key, out in
                guard let entry = Entry(key, in: namespace, tx, nowMs: nowMs) else { return false }
                out += entry.shown(withValue: withValues).encoded()
                return true
            }
        case .value(let namespace, let key, let condition):
            try Self.check(namespace: namespace)
            try Self.check(key: key)
            guard let entry = Entry(key, in: namespace, tx, nowMs: tx.nowMs) else {
                throw Self.unknown(key, namespace)
            }
            let stamp = Self.stamp(of: key, in: namespace, tx.documents)
            try condition?.check(key, stamp, isRead: true)
            guard try condition?.isKnown(stamp) != true else {
                return reaction.reply(call.id, Reply(status: 304, tag: stamp))
            }
            reaction.reply(call.id, Reply(status: 200, tag: stamp), entry.shown())
        case .set(let namespace, let key, let condition):
            try write(.set, key, in: namespace, condition, call, body, &tx)
        case .patch(let namespace, let key, let condition):
            try write(.update, key, in: namespace, condition, call, body, &tx)
        case .delete(let namespace, let key, let condition):
            try write(.delete, key, in: namespace, condition, call, body, &tx)
        case .history(let namespace, let key, let page):
            try Self.check(namespace: namespace)
            let topic = JSONText.canonical(Self.topic(of: namespace))
            let key = key.map { JSONText.canonical($0) }
            // Each event about a key carries the key as its correlation id, by which it is found among all others.
            let candidates =
                key.map { tx.events.index.candidates(trace: $0.span.bytes) }
                ?? tx.events.index.candidates(.bus, address: topic.span.bytes)
            let before = try tx.events.stamp(before: page.before)
            let found = tx.events.page(candidates, before: before, most: page.limit) { view, json in
                view.kind == .bus && json.extracting(view.address).isEqual(to: topic)
                    && (key.map { json.extracting(view.correlation).isEqual(to: $0) } ?? true)
            }
            let meter = tx.meter
            tx.reply(call.id, events: found) { $1 += Self.change($0, meter).encoded() }
        case .watch(let namespace, let agents, let cursor):
            let filter = try Filter(scope: nil, topic: Self.topic(of: namespace), agents: agents)
            try tx.openStream(call.id, filter, cursor: cursor, agent: tx.caller.agent)
        }
    }

    // MARK: - Writing

    /// What a history says was done.
    package enum Action: String, Sendable { case set, update, delete, expire }

    /// Carries out a client's write, or has it decided if it has a condition.
    private mutating func write(
        _ action: Action, _ key: String, in namespace: String, _ condition: ContextCondition?, _ call: Call,
        _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        if let condition {
            try Self.check(namespace: namespace)
            try Self.check(key: key)
            if action != .delete { _ = try Self.read(body, tx.caller) }
            let command = ContextCommand(action, key, in: namespace, condition)
            return try submit(command, call, body, &tx)
        }
        let (reply, entry) = try write(action, key, in: namespace, tx.caller, body, &tx)
        if action == .delete { reaction.reply(call.id, reply) } else { reaction.reply(call.id, reply, entry) }
    }

    package func coordinator(of command: ContextCommand, _ tx: borrowing Transaction) -> ReplicaID {
        tx.cluster.coordinator(
            of: Array((DocumentKind.context.name(command.namespace) + "/" + command.key).utf8), preferred: nil)
    }

    package mutating func decide(
        _ command: ContextCommand, by caller: Caller, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Decision {
        let (key, namespace) = (command.key, command.namespace)
        let exists = Entry(key, in: namespace, tx, nowMs: tx.nowMs) != nil
        try command.condition.check(key, exists ? Self.stamp(of: key, in: namespace, tx.documents) : nil)
        let (reply, entry) = try write(command.action, key, in: namespace, caller, body, &tx)
        let shown = command.action == .delete ? [] : entry.encoded()
        return Decision(status: reply.status, body: shown, stamp: reply.stamp, isTag: command.action != .delete)
    }

    /// Changes a key and publishes the change. Returns the head of the answer, and what the key holds now.
    package mutating func write(
        _ action: Action, _ key: String, in namespace: String, _ caller: Caller, _ body: RawSpan,
        _ tx: inout Transaction
    ) throws(NodeError) -> (reply: Reply, entry: JSONValue) {
        // Everything that could be refused is refused before anything is written.
        try tx.cluster.checkWritable()
        try Self.check(namespace: namespace)
        try Self.check(key: key)
        let (given, agent, ttlMs) = action == .delete ? (.null, caller.agent, nil) : try Self.read(body, caller)
        // The writer becomes the source of an event.
        if let agent { try Self.check(agent, "agent_name") }
        let nowMs = tx.nowMs
        let old = Entry(key, in: namespace, tx, nowMs: nowMs)
        if old == nil {
            guard action == .set else { throw Self.unknown(key, namespace) }
            try checkRoom(in: namespace, tx)
        }
        let new = action == .update ? old?.value.merging(given) ?? given : given
        guard new.isNested(atMost: Self.maximumDepth) else {
            throw .invalid(field: "value", "nested more than \(Self.maximumDepth) levels deep")
        }
        let untilMs = ttlMs.map { nowMs + $0 } ?? (action == .update ? old?.untilMs : nil)
        let entry = Entry(key: key, value: new, agent: agent, at: nowMs, untilMs: untilMs)
        let stored = entry.stored.encoded()
        // The value is rendered for the document, the event and the response.
        tx.meter.charge(steps: 3 * new.valueCount, bytes: 3 * stored.count)
        guard stored.count <= Self.maximumValueBytes else {
            throw NodeError(
                status: 413,
                message: "a value may have \(Self.maximumValueBytes) bytes, and this one would have \(stored.count); "
                    + "spread it over several keys")
        }
        let field = Self.keyPrefix + key
        let stamp = try tx.putOrCreate(
            DocumentKind.context.name(namespace),
            [action == .delete ? .unset(field: field) : .set(field: field, value: stored)])
        if let untilMs, untilMs != old?.untilMs {
            try note(key, in: namespace, expiresAt: untilMs, &tx)
        }
        try Self.publish(action, key, in: namespace, from: old?.value, to: new, by: agent, &tx)
        // For the next write of the same request.
        names.insert(Array(namespace.utf8))
        let tag = action == .delete ? nil : stamp
        return (Reply(status: action == .delete ? 204 : old == nil ? 201 : 200, stamp: stamp, tag: tag), entry.shown())
    }

    /// Removes a key that has expired, unless it was written again.
    func remove(
        expired key: String, in namespace: String, nowMs: UInt64, _ tx: inout Transaction
    ) throws(NodeError) {
        guard let entry = Entry(key, in: namespace, tx, nowMs: 0), entry.untilMs ?? .max <= nowMs,
            let written = Self.stamp(of: key, in: namespace, tx.documents)
        else { return }
        let expiry = DocumentMap.Change.expire(field: Self.keyPrefix + key, written: written)
        try tx.put(DocumentKind.context.name(namespace), [expiry])
        try Self.publish(.expire, key, in: namespace, from: entry.value, to: .null, by: nil, &tx)
    }

    private static func publish(
        _ action: Action, _ key: String, in namespace: String, from old: JSONValue?, to new: JSONValue,
        by agent: String?, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.publish(
            topic: topic(of: namespace), "ContextChanged", source: agent ?? tx.settings.name, correlation: key,
            [
                ("namespace", .string(namespace)), ("action", .string(action.rawValue)), ("key", .string(key)),
                ("old_value", old ?? .null), ("new_value", new), ("agent_name", .optional(agent)),
            ])
    }

    /// The longest life of a key that expires, in milliseconds: ten years.
    package static let maximumTTL = 10 * 366 * 86_400_000

    /// The value and the writer that a body names, and after how many milliseconds the key expires.
    private static func read(
        _ body: RawSpan, _ caller: Caller
    ) throws(NodeError) -> (JSONValue, agent: String?, ttlMs: UInt64?) {
        let body = try RequestBody(body)
        if let other = body.others(["value", "agent_name", "ttl_ms"]).first {
            throw .invalid(
                "\(other.key.shown): the body may have value, agent_name and ttl_ms; what is to be kept goes into value"
            )
        }
        // Null is a value like any other.
        guard let value = body["value"] ?? (body.isNull("value") ? .null : nil) else {
            throw .invalid(field: "value", "required, any JSON value")
        }
        let ttlMs = try body.number("ttl_ms", 1...maximumTTL).map { UInt64($0) }
        return (value, try caller.agent(or: try body.text("agent_name"), "agent_name"), ttlMs)
    }

    /// Reads the names of all namespaces if the state was replaced.
    private mutating func readNames(_ tx: borrowing Transaction) {
        if isStale { (names, isStale) = (Set(tx.keys(of: .context)), false) }
    }

    /// Refuses a new key where there are too many.
    private mutating func checkRoom(in namespace: String, _ tx: borrowing Transaction) throws(NodeError) {
        readNames(tx)
        let count = Self.keyCount(of: namespace, tx.documents)
        let message: String
        if !tx.documents.exists(DocumentKind.context.name(namespace)), names.count >= maximumNamespaces {
            message = "there are \(names.count) namespaces of shared context, which is the most; use one of them"
        } else if count >= maximumKeys {
            message = "namespace \(namespace.shown) has \(count) keys, which is the most; delete some, or use another"
        } else {
            return
        }
        refused += 1
        throw NodeError(status: 507, message: message)
    }

    // MARK: - Names

    /// The topic on which a namespace's changes are published.
    package static func topic(of namespace: String) -> String { topicPrefix + namespace }

    private static func check(namespace: String) throws(NodeError) {
        let topic = JSONText.canonical(topic(of: namespace))
        guard topic.count <= Name.maximumBytes, AddressPattern(topic)?.address != nil else {
            throw .invalid(
                "namespace: expected segments between dots, as in global or team.alpha, without * and >, of at most "
                    + "\(Name.maximumBytes - topicPrefix.utf8.count) bytes in all")
        }
    }

    private static func check(key: String) throws(NodeError) {
        guard !reservedKeys.contains(where: { $0.isSame(as: key) }) else {
            throw .invalid(
                "key: \(reservedKeys.joined(separator: " and ")) are what a namespace's history and its stream of "
                    + "changes are called; choose another key")
        }
        try check(key, "key")
    }

    private static func check(_ text: String, _ field: StaticString) throws(NodeError) {
        guard (1...Name.maximumBytes).contains(JSONText.canonical(text).count) else {
            throw .invalid(field: field, "must have 1 to \(Name.maximumBytes) bytes")
        }
    }

    private static func unknown(_ key: String, _ namespace: String) -> NodeError {
        .notFound("no key \(key.shown) in namespace \(namespace.shown); PUT sets one")
    }

    // MARK: - Reading

    /// What a key holds.
    private struct Entry {
        let key: String
        let value: JSONValue
        let agent: String?
        /// Milliseconds since the Unix epoch.
        let at: UInt64
        /// When it expires; nil for never.
        let untilMs: UInt64?

        init(key: String, value: JSONValue, agent: String?, at: UInt64, untilMs: UInt64?) {
            (self.key, self.value, self.agent, self.at, self.untilMs) = (key, value, agent, at, untilMs)
        }

        /// Nil if the key holds nothing, has expired, or holds something that no node writes.
        init?(_ key: String, in namespace: String, _ tx: borrowing Transaction, nowMs: UInt64) {
            guard let bytes = tx.documents.value(of: keyPrefix + key, in: DocumentKind.context.name(namespace)),
                let stored = tx.meter.parse(bytes.span.bytes), let value = stored["value"]
            else { return nil }
            func moment(_ name: String) -> UInt64? { stored[name]?.whole }
            let untilMs = moment("until")
            guard untilMs ?? .max > nowMs else { return nil }
            self.init(
                key: key, value: value, agent: stored["agent_name"]?.string, at: moment("at") ?? 0, untilMs: untilMs)
        }

        /// As it is stored.
        var stored: JSONValue {
            .object(
                [("value", value), ("agent_name", .optional(agent)), ("at", .number("\(at)"))]
                    + (untilMs.map { [("until", .number("\($0)"))] } ?? []))
        }

        /// As clients see it.
        func shown(withValue: Bool = true) -> JSONValue {
            .object(
                [("key", .string(key))] + (withValue ? [("value", value)] : [])
                    + [("agent_name", .optional(agent)), ("timestamp", .time(at))]
                    + (untilMs.map { [("expires_at", .time($0))] } ?? []))
        }
    }

    /// When a key was last written.
    private static func stamp(of key: String, in namespace: String, _ documents: DocumentMap) -> HybridTimestamp? {
        documents.field(keyPrefix + key, of: DocumentKind.context.name(namespace))?.stamp
    }

    private static func keyCount(of namespace: String, _ documents: DocumentMap) -> Int {
        documents.fieldCount(of: DocumentKind.context.name(namespace))
    }

    /// The keys of a namespace, in the order of their bytes.
    private static func keys(of namespace: String, _ documents: DocumentMap) -> [[UInt8]] {
        let document = Array(DocumentKind.context.name(namespace).utf8)
        var keys: [[UInt8]] = []
        documents.readFields(of: document.span.bytes) { field, _, _ in
            field.withUnsafeBytes { keys.append(Array($0.dropFirst(keyPrefix.utf8.count))) }
        }
        return keys
    }

    /// The names after one of them, at most `limit`.
    private static func page(_ names: [[UInt8]], after: String?, _ limit: Int) -> [String] {
        let after = Array((after ?? "").utf8)
        return names.drop { !after.isEmpty && !after.lexicographicallyPrecedes($0) }.prefix(limit)
            .map { String(decoding: $0, as: UTF8.self) }
    }

    /// An entry of a history, from the event about the change.
    private static func change(_ json: RawSpan, _ meter: Meter) -> JSONValue {
        let event = meter.parse(json) ?? .null
        let data = event["data"] ?? .null
        return .object(
            ["id", "stamp", "timestamp"].map { ($0, event[$0] ?? .null) }
                + ["action", "key", "old_value", "new_value", "agent_name"].map { ($0, data[$0] ?? .null) })
    }
}

extension DocumentKind {
    /// A namespace of shared context, by its name.
    package static let context = DocumentKind(rawValue: "context")
}
