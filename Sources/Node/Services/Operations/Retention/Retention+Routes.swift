import CRDT
import Engine
import JSON
import Queues
import ServiceKit

extension Retention {
    private static let tag = Tag("Retention", label: "retention", readsAgent: false)
    /// This many patterns of the maximum length fit into one log entry.
    private static let removalsPerPut = 512
    /// The limit on the fields of each document of `RetentionRules`.
    static let limits: KeyValuePairs<String, CountLimit> = [
        RetentionRules.policies: CountLimit(
            "retention_policies", 256, ceiling: 256, remedy: "remove one with DELETE /api/retention/{topic}"),
        RetentionRules.purges: CountLimit(
            "purged_patterns", 4_096,
            remedy:
                "purge a wider pattern, which replaces those that it covers; with `cutoff_at`, it spares newer events"),
        RetentionRules.erasures: CountLimit(
            "erased_ids", 100_000,
            remedy:
                "purge both > and hypha.> with a time in `cutoff_at`, which deletes all older events and frees the older erasures"
        ),
    ]

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/retention", "List retention policies", about: "Ordered by topic, with the built-in ones.",
            tag: tag, needs: [.read(.cluster, "retention")]
        ) {
            (_, page: Page<Name>, tx) in
            try page.response(sorting: tx.retention.rules.all.map(\.topic), tx.meter) { try PolicyView(of: $0, tx) }
        },
        Route(
            .get, "/api/retention/{topic...}", "Get a retention policy", tag: tag,
            needs: [.read(.cluster, "retention")],
            statuses: [200: "The policy.", 404: "No policy has exactly this pattern."]
        ) { (_, target: Target, tx) in .ok(try PolicyView(of: target.topic, tx)) },
        Route(
            .put, "/api/retention/{topic...}", "Set a retention policy",
            about:
                "Replaces the policy for this pattern. An event follows the most specific pattern that matches its topic.",
            tag: tag,
            needs: [.manage("retention")], traits: .end,
            statuses: [
                200: "The policy.", 409: "A live policy would starve a queue group.",
            ], audit: .always("retention.set")
        ) { (_, new: NewPolicy, tx) -> Response<PolicyView> in
            let field = new.target.topic.text
            try checkCapacity(for: field, in: RetentionRules.policies, tx)
            if new.policy.isLive {
                try checkGroups(under: tx.retention.rules.makingLive(new.target.topic), new.target, tx)
            }
            let stamp = try tx.putOrCreate(
                RetentionRules.policies, [.set(field: field, value: new.policy.normalized.encoded())])
            return .ok(try PolicyView(of: new.target.topic, tx), stamp: stamp)
        },
        Route(
            .delete, "/api/retention/{topic...}", "Remove a retention policy",
            about: "A built-in policy returns to its default.", tag: tag,
            needs: [.manage("retention")], traits: .end,
            statuses: [
                204: "The policy is removed.", 404: "No policy is stored for this pattern.",
                409: "The topics of a queue group would become live.",
            ],
            audit: .always("retention.deleted")
        ) { (_, target: Target, tx) -> Response<NoContent> in
            guard tx.documents.value(of: target.topic.text, in: RetentionRules.policies) != nil else {
                throw unknown(target.topic)
            }
            try checkGroups(under: tx.retention.rules.removing(target.topic), target, tx)
            return .noContent(stamp: try tx.put(RetentionRules.policies, [.unset(field: target.topic.text)]))
        },
        Route(
            .post, "/api/purges", "Purge topics",
            about:
                "Deletes the events that were accepted until now on all matching topics, at every node. This includes pending events. Earlier purges that it covers stop counting towards their limit.",
            tag: tag, needs: [.manage("retention")], traits: .end, statuses: [200: "The purge."],
            audit: .always("topic.purged")
        ) { (retention, new: NewPurge, tx) in try retention.purge(new, &tx) },
        Route(
            .delete, "/api/events/{id}", "Erase an event",
            about:
                "Deletes an event, a chat message or a direct message at every node, even if this node does not have it.",
            tag: tag,
            needs: [.manage("retention")], traits: .end, statuses: [204: "The event is erased."],
            audit: .always("event.erased")
        ) { (retention, erasure: Erasure, tx) in try retention.erase(erasure.id, &tx) },
    ]

    private struct Target: JSONRecord {
        var topic: Name = ""

        static let fields: [JSONField<Self>] = [
            .required("topic", \.topic, .name, "A topic, or a pattern with `*` and `>`.")
        ]

        func validate() throws(NodeError) { _ = try pattern() }

        func pattern() throws(NodeError) -> TopicPattern {
            if let pattern = TopicPattern(topic) { return pattern }
            throw .invalid(
                field: "topic", "expected dot-separated segments; * matches one segment, and a final > the rest")
        }
    }

    private struct NewPolicy: JSONRecord {
        var target = Target(), policy = RetentionPolicy()

        static let fields: [JSONField<Self>] = [.inline(\.target), .inline(\.policy), .readOnly(PolicyView.fieldNames)]

        func validate() throws(NodeError) {
            let pattern = try target.pattern()
            guard policy.isLive else { return }
            guard !policy.hasLimits, policy.whenFull == .refuse else {
                throw .invalid(field: "live", "a live topic stores nothing; leave the other fields of the policy out")
            }
            guard !pattern.isSystem else {
                throw .invalid(field: "topic", "the topics of the nodes, hypha.>, cannot be live")
            }
        }
    }

    private struct NewPurge: JSONRecord {
        var target = Target(), cutoffMs: UInt64?

        static let fields: [JSONField<Self>] = [
            .inline(\.target),
            .field(
                "cutoff_at", \.cutoffMs, .optional(.time), "Delete only the events that were accepted before this time."
            ),
        ]

        func validate() throws(NodeError) { try target.validate() }
    }

    private struct Erasure: JSONRecord {
        var id = UUID(high: 0, low: 0)

        static let fields: [JSONField<Self>] = [.required("id", \.id, .uuid, "The event's id.")]
    }

    private struct PolicyView: JSONView {
        let rule: RetentionRules.Rule

        static let schemaName: String? = "RetentionPolicy"
        static let fields: [JSONField<Self>] = [
            .computed("topic", \.rule.topic, .anyName), .inline(computed: \.rule.policy),
            .computed("built_in", { !$0.rule.isStored }, .bool, "Whether this is a default that no operator has set."),
        ]

        init(of topic: Name, _ tx: borrowing Transaction) throws(NodeError) {
            guard let rule = tx.retention.rules.all.first(where: { $0.topic == topic }) else { throw unknown(topic) }
            self.rule = rule
        }
    }

    private struct Purge: JSONView {
        let topic: Name, stamp: HybridTimestamp

        static let schemaName: String? = "Purge"
        static let fields: [JSONField<Self>] = [
            .computed("topic", \.topic, .anyName),
            .computed("stamp", \.stamp, HybridTimestamp.jsonType, "Events up to this stamp are deleted."),
        ]
    }

    /// Refuses a change of the rules that would leave a queue group without events.
    private static func checkGroups(under new: RetentionRules, _ target: Target, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        let old = tx.retention.rules
        guard
            let group = tx.reading(Queues.self, { $0.table.firstGroup { new.isLive(all: $0) && !old.isLive(all: $0) } })
        else { return }
        throw .conflict(
            "the queue group \(group.shown) needs stored events on \(target.topic.shown); delete the group first")
    }

    private static func unknown(_ topic: Name) -> NodeError {
        .notFound("no retention policy is stored for \(topic.shown); GET /api/retention lists the policies")
    }

    private static func checkCapacity(for field: String, in document: String, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        if tx.documents.value(of: field, in: document) == nil, let limit = limits.first(where: { $0.key == document }) {
            let (held, total) = tx.documents.fieldCounts(of: document, by: tx.caller.owner.stored)
            try tx.checkCapacity(limit.value, for: tx.caller.owner, held: held, total: total)
        }
    }

    private mutating func purge(_ new: NewPurge, _ tx: inout Transaction) throws(NodeError) -> Response<Purge> {
        let (topic, pattern, document) = (new.target.topic, try new.target.pattern(), RetentionRules.purges)
        let (now, leads) = (tx.cluster.uniqueStamp().time, tx.documents.leads)
        let through = new.cutoffMs.map { min(now, max(1, leads.stampMs(atWallMs: $0) << 16) - 1) }
        let purge = RetentionRules.Purge(pattern, through: through ?? now)
        let field = RetentionRules.Purge.field(topic, through: through)
        // An expiry spares a record that another node writes again meanwhile.
        let replaced: [DocumentMap.Change] = tx.documents.fields(of: document)
            .filter { !$0.name.isSame(as: field) && RetentionRules.Purge($0).map(purge.covers) == true }
            .map { .expire(field: $0.name, written: $0.stamp) }
        if replaced.isEmpty { try Self.checkCapacity(for: field, in: document, tx) }
        let positions = tx.retention.positions(matching: pattern).filter {
            tx.events.stamp(at: $0).time <= through ?? .max
        }
        let stamp = try delete(positions, field, in: document, &tx)
        for start in stride(from: 0, to: replaced.count, by: Self.removalsPerPut) {
            try tx.put(document, Array(replaced[start...].prefix(Self.removalsPerPut)))
        }
        try Self.removeCoveredErasures(&tx)
        try announce("topic.purged", "topic", topic, &tx)
        let last = HybridTimestamp(time: through ?? stamp.time, replica: stamp.replica)
        return .ok(Purge(topic: topic, stamp: last), stamp: stamp)
    }

    /// Removes the erasures that are older than a purge of all topics. No narrower purge covers one, because an erasure
    /// applies to its id on every topic.
    private static func removeCoveredErasures(_ tx: inout Transaction) throws(NodeError) {
        let purges = tx.documents.fields(of: RetentionRules.purges).compactMap { RetentionRules.Purge($0) }
        let (time, document) = (RetentionRules.Purge.timeOfAllTopics(purges), RetentionRules.erasures)
        guard time > 0, let last = tx.documents.fields(of: document).map(\.stamp).filter({ $0.time <= time }).max()
        else { return }
        // This removes all fields up to that stamp, and keeps the document with the later ones.
        try tx.put(document, [.create, .expireDocument(written: last)])
    }

    private mutating func erase(_ id: UUID, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        try Self.checkCapacity(for: id.text, in: RetentionRules.erasures, tx)
        let stamp = try delete(
            tx.events.index.positions(withID: id), id.text, in: RetentionRules.erasures, &tx)
        try announce("event.erased", "id", Name(id.text), &tx)
        return .noContent(stamp: stamp)
    }

    /// Records a purge or an erasure, which the engine applies, and reports the pending events among its `positions`.
    private mutating func delete(
        _ positions: [Int], _ field: String, in document: String, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        var dropped: [Consumer: Int] = [:]
        _ = Consumers.with(&tx) { consumers, tx in
            for position in positions {
                // The archive counts the spilled events when it removes them.
                for consumer in consumers.find(position, tx).waiting
                where !consumers.isSpilled(position, of: consumer, tx) { dropped[consumer, default: 0] += 1 }
            }
        }
        let stamp = try tx.putOrCreate(document, [.set(field: field, value: [])])
        unreported.merge(dropped, uniquingKeysWith: +)
        reportDrops(&tx)
        return stamp
    }

    private func announce(_ type: String, _ key: String, _ value: Name, _ tx: inout Transaction) throws(NodeError) {
        let data = JSONValue.object([(key, .name(value)), ("by", .string(tx.caller.subject ?? "operator"))])
        try tx.publish(topic: SystemTopic.cluster, type, source: Name(tx.settings.name), data)
    }
}
