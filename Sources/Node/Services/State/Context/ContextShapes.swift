import CRDT
import Engine
import JSON
import ServiceKit

extension Contexts {
    /// The maximum time to live of a key, in milliseconds: ten years.
    package static let maximumTTL = 10 * 366 * 86_400_000

    /// A regular expression for one topic segment that is not a wildcard.
    private static let segment = "([^.*>][^.]*|[*>][^.]+)"
    private static let namespaceAbout = "Dot-separated segments, for example `global` or `team.alpha`."
    private static let namespacePattern = JSONType.name(bytes: 1...1_010, pattern: "^\(segment)(\\.\(segment))*$")
    private static let namespace = namespacePattern.converting(
        read: { name in
            let topic = JSONText.canonical(topic(of: name))
            guard topic.count > Name.maximumBytes || AddressPattern(topic)?.address == nil else { return name }
            throw NodeError.invalid(
                "expected dot-separated segments without * and >, such as global or team.alpha, of at most "
                    + "\(Name.maximumBytes - SystemTopic.contextPrefix.utf8.count) bytes in total")
        }, write: { $0 })

    /// Checks the length of a key or agent name after JSON escaping, because change events store it in that form.
    private static func check(_ name: Name, _ field: StaticString) throws(NodeError) {
        guard (1...Name.maximumBytes).contains(name.canonical.count) else {
            throw .invalid(field: field, "must have 1 to \(Name.maximumBytes) bytes")
        }
    }

    // MARK: - Keys

    /// A key in its namespace.
    package struct Key: JSONRecord {
        package private(set) var namespace: Name = "", name: Name = ""

        package static let fields: [JSONField<Self>] = [
            .required("namespace", \.namespace, Contexts.namespace, namespaceAbout),
            .required("key", \.name, .name, "`history` and `watch` are reserved."),
        ]

        package init() {}

        init(_ namespace: Name, _ name: Name) { (self.namespace, self.name) = (namespace, name) }

        package func validate() throws(NodeError) {
            guard name != "history", name != "watch" else {
                throw .invalid(
                    field: "key",
                    "history and watch are reserved names; choose another key")
            }
            try check(name, "key")
        }

        var document: String { DocumentKind.context.name(namespace) }
        var field: Stored<Entry> { entries[name] }
        var unknown: NodeError { .notFound("no key \(name.shown) in namespace \(namespace.shown); create it with PUT") }

        /// Nil if the key does not exist or has expired.
        func entry(_ tx: borrowing Transaction) throws(NodeError) -> Entry? {
            guard var entry = try field.value(of: namespace, tx), entry.untilMs ?? .max > tx.nowMs else { return nil }
            if entry.patched != nil { try complete(&entry, in: tx.documents) }
            return entry
        }

        /// The entity tag of the key's entry. It also changes when an earlier patch arrives.
        func tag(of entry: Entry?, _ tx: borrowing Transaction) -> HybridTimestamp? {
            guard let entry, let stamp = stamp(tx) else { return nil }
            return HybridTimestamp(time: stamp.time, replica: ReplicaID(stamp.replica.rawValue ^ entry.latePatches))
        }

        /// The hybrid timestamp of the key's last write.
        func stamp(_ tx: borrowing Transaction) -> HybridTimestamp? {
            tx.documents.field(field.name, of: document)?.stamp
        }
    }

    /// The stored value of a key. Times are in milliseconds since the Unix epoch.
    struct Entry: JSONRecord {
        var value = JSONValue.null, agent: Name?, atMs: UInt64 = 0, untilMs: UInt64?
        /// Nil unless it is the result of a recorded patch.
        var patched: RecentPatches.Coverage?
        /// A hash of the patches that a reader has added; 0 for none. It is not stored.
        var latePatches: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .required("value", \.value, .json), .field("agent_id", \.agent, .optional(.anyName)),
            .field("at", \.atMs, .count), .field("until", \.untilMs, .optional(.count)).omittingNull,
            .ifSet("patched", \.patched, .record),
        ]

        /// Tells it from the key's other entries.
        var digest: String {
            let bytes = encoded()
            return String(XXH64.hash(bytes.span.bytes), radix: 16)
        }
    }

    // MARK: - Requests

    /// A new value for a key, or a merge patch of its value.
    package struct Write: JSONRecord {
        package private(set) var key = Key()
        private(set) var value = JSONValue.null, agent: Name?, ttlMs: UInt64?, untilMs: UInt64?
        /// Set if the client sends back an entry that it has read. `agent` is then the previous writer.
        private var previousWriteMs: UInt64?

        package static let fields: [JSONField<Self>] = [
            .inline(\.key), .required("value", \.value, .json),
            .field("agent_id", \.agent, .optional(.name), "The writer. By default the agent in `Hypha-Agent`."),
            .field(
                "ttl_ms", \.ttlMs, .optional(.integer(1...maximumTTL)), "The key expires after this many milliseconds."),
            .field("expires_at", \.untilMs, .optional(.time)).echoed,
            .field("updated_at", \.previousWriteMs, .optional(.time)).echoed,
        ]

        package init() {}

        package init(deleting key: Key) { self.key = key }

        func writer(_ tx: borrowing Transaction) throws(NodeError) -> Name? {
            let writer = try tx.caller.agent(or: previousWriteMs == nil ? agent : tx.caller.agent ?? agent, "agent_id")
            if let writer { try check(writer, "agent_id") }
            return writer
        }
    }

    struct KeyRequest: JSONRecord {
        var key = Key(), condition = Condition()
        static let fields: [JSONField<Self>] = [.inline(\.key), .inline(\.condition)]
    }

    struct DeleteRequest: JSONRecord {
        var key = Key(), condition = Condition(), writeID: Name?
        static let fields: [JSONField<Self>] = [.inline(\.key), .inline(\.condition), .writeID(\.writeID)]
    }

    struct WriteRequest: JSONRecord {
        var write = Write(), condition = Condition(), writeID: Name?

        static let requestSchemaName: String? = "ContextValue"
        static let fields: [JSONField<Self>] = [.inline(\.write), .inline(\.condition), .writeID(\.writeID)]
    }

    enum Order: String, CaseIterable, Sendable { case ascending = "asc", descending = "desc" }

    private static let keyPrefix = JSONType<Name>.name(bytes: 0...Name.maximumBytes)

    struct DeleteQuery: JSONRecord {
        var namespace: Name = "", prefix: Name?

        static let fields: [JSONField<Self>] = [
            .required("namespace", \.namespace, Contexts.namespace, namespaceAbout),
            // An empty prefix is refused, so that a caller's unset variable does not delete everything.
            .field("prefix", \.prefix, .optional(.name), "Only keys that start with this text. Omit it to delete all."),
        ]
    }

    struct ListQuery: JSONRecord {
        var namespace: Name = "", prefix: Name = "", order = Order.ascending
        var words: String?, hasValues = true, page = Page<Name>()

        static let fields: [JSONField<Self>] = [
            .required("namespace", \.namespace, Contexts.namespace, namespaceAbout),
            .field(
                "q", \.words, .optional(.text(bytes: 1...Int.max)),
                "Only keys whose name or value contains one of these words, best match first."),
            .field("prefix", \.prefix, keyPrefix, "Only keys that start with this text."),
            .field("order", \.order, .choice, "`desc` begins with the last key, or with `q` the worst match."),
            .field("values", \.hasValues, .bool, "`false` leaves the values out."), .inline(\.page),
        ]
    }

    struct HistoryQuery: JSONRecord {
        var namespace: Name = "", key: Name?, page = Page<HybridTimestamp>()

        static let fields: [JSONField<Self>] = [
            .required("namespace", \.namespace, Contexts.namespace, namespaceAbout),
            .field("key", \.key, .optional(.anyName), "Only changes of this key."),
            .inline(\.page),
        ]
    }

    struct WatchQuery: JSONRecord {
        var namespace: Name = "", cursor: String?, lastEventID = "", agents: [String] = []

        static let fields: [JSONField<Self>] = [
            .required("namespace", \.namespace, namespacePattern, namespaceAbout),
            .field("cursor", \.cursor, .optional(.text), "Where to continue. By default the stream starts now."),
            .field(
                "Last-Event-ID", \.lastEventID, .text, "The cursor of a reconnecting browser. It overrides `cursor`."
            ).inHeader,
            .field("agents", \.agents, .list(of: .text), "Only changes by these agents."),
        ]
    }

    // MARK: - Responses

    struct NamespaceView: JSONView {
        let name: Name, keyCount: Int

        static let schemaName: String? = "ContextNamespace"
        static let fields: [JSONField<Self>] = [
            .computed("namespace", \.name, .anyName), .computed("keys", \.keyCount, .count),
        ]
    }

    struct DeletedKeys: JSONView {
        let count: Int

        static let fields: [JSONField<Self>] = [.computed("deleted", \.count, .count, "The number of deleted keys.")]
    }

    struct EntryView: JSONView {
        let key: Name, entry: Entry
        var hasValue = true

        static let schemaName: String? = "ContextEntry"
        static let fields: [JSONField<Self>] = [
            .computed("key", \.key, .anyName),
            .computed("value", { $0.hasValue ? .some($0.entry.value) : .none }, .optional(.json)),
            .computed("agent_id", \.entry.agent, .optional(.anyName)), .computed("updated_at", \.entry.atMs, .time),
            .computed("expires_at", \.entry.untilMs, .optional(.time)).omittingNull,
        ]
    }

    /// One change in a namespace's history. It is decoded from a `ContextChanged` event, and encoded with the fields of
    /// the event's `data` moved to the top level.
    struct HistoryEntry: JSONRecord {
        struct Change: JSONRecord {
            var action = Action.set, key: Name = "", old = JSONValue.null, new = JSONValue.null, agent: Name?
            var omitted: [String] = []

            static let fields: [JSONField<Self>] = [
                .required("action", \.action, .choice), .required("key", \.key, .anyName),
                .field("old_value", \.old, .json), .field("new_value", \.new, .json),
                .field("agent_id", \.agent, .optional(.anyName)),
                .field(
                    "omitted", \.omitted, .list(of: .text),
                    "The fields that are null because their value is large, refers to a blob, or was erased."
                ).omitting(json: "[]"),
            ]
        }

        var id = "", stamp = "", atMs: UInt64 = 0, change = Change()

        static let schemaName: String? = "ContextChange"
        static let fields: [JSONField<Self>] = [
            .required("id", \.id, .text(bytes: 0...Int.max, format: "uuid")), .required("stamp", \.stamp, .text),
            .required("timestamp", \.atMs, .time).inputOnly, .computed("created_at", \.atMs, .time),
            .required("data", \.change, .record).inputOnly,
            .inline(computed: \.change),
        ]
    }
}

extension JSONField {
    fileprivate static func writeID(_ path: Path<Name?>) -> Self {
        ifSet("write_id", path, .name, "A new id for this write. A repetition with it changes nothing.")
    }
}
