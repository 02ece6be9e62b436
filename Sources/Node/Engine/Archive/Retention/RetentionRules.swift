import CRDT
import JSON

extension DocumentKind {
    /// The three documents of `RetentionRules`.
    package static let retention = DocumentKind(rawValue: "retention")
}

/// The cluster's retention policies, purges and erasures, as read from their documents.
///
/// | document | field | value |
/// |---|---|---|
/// | `retention/policies` | a pattern | `RetentionPolicy` as JSON |
/// | `retention/purges` | a pattern | none; the field's stamp is the time of the purge |
/// | `retention/purges` | `.TIME.` and a pattern | none; the purge applies up to that hybrid time |
/// | `retention/erasures` | an event's id | none; the field's stamp is the time of the erasure |
///
/// A log, an absent node or an old backup may still hold deleted events. So a record is removed only when a wider purge
/// deletes all of its events too.
package struct RetentionRules: Sendable {
    package static let policies = "retention/policies", purges = "retention/purges", erasures = "retention/erasures"

    package struct Rule: Equatable, Sendable {
        package let topic: Name
        package let pattern: TopicPattern
        package let policy: RetentionPolicy
        /// Whether an operator has set the policy.
        package let isStored: Bool
        /// Whether the rule covers records that the node's own services serve, such as chats and the audit log. Other
        /// topics must not push these out of memory or the archive.
        package let isProtected: Bool
    }

    package struct Purge: Equatable, Sendable {
        let pattern: TopicPattern
        /// Events up to this hybrid time are deleted.
        let time: UInt64

        package init(_ pattern: TopicPattern, through time: UInt64) { (self.pattern, self.time) = (pattern, time) }

        package init?(_ field: DocumentMap.Field) {
            var (topic, time) = (field.name, UInt64?.some(field.stamp.time))
            if let rest = topic.dropping(prefix: ".") {
                let digits = String(decoding: rest.utf8.prefix { $0 != UInt8(ascii: ".") }, as: UTF8.self)
                (topic, time) = (rest.dropping(bytes: digits.utf8.count + 1), UInt64(digits))
            }
            guard let time, let pattern = TopicPattern(Name(topic)) else { return nil }
            self.init(pattern, through: time)
        }

        /// The name of a purge's field. An explicit time is part of it, so that it cannot overwrite a later time.
        package static func field(_ topic: Name, through time: UInt64?) -> String {
            time.map { ".\($0).\(topic.text)" } ?? topic.text
        }

        /// Whether this purge deletes every event that another one deletes.
        package func covers(_ other: Purge) -> Bool { time >= other.time && pattern.covers(other.pattern) }

        /// The hybrid time up to which these purges together delete all events; zero if there is none.
        package static func timeOfAllTopics(_ purges: [Purge]) -> UInt64 {
            let halves = fallbacks.keys.compactMap { TopicPattern($0) }
            return halves.map { half in purges.filter { $0.pattern.covers(half) }.map(\.time).max() ?? 0 }.min() ?? 0
        }
    }

    private static let fallbacks: [Name: RetentionPolicy] = [">": RetentionPolicy(), "hypha.>": RetentionPolicy()]
    private static let protected: [Name: RetentionPolicy] = [
        "hypha.accounts": RetentionPolicy(), "hypha.audit": RetentionPolicy(days: 400),
        "hypha.chats.>": RetentionPolicy(), "hypha.cluster": RetentionPolicy(),
        "hypha.direct_messages.>": RetentionPolicy(days: 30),
        "hypha.logs.>": RetentionPolicy(days: 30),
    ]

    /// The most specific first. Every event matches at least one.
    package private(set) var all: [Rule] = []
    private(set) var purged: [Purge] = []
    /// For each erased id, the hybrid time up to which its events are deleted.
    private(set) var erased: [UUID: UInt64] = [:]
    /// The highest hybrid time of a purge or erasure; zero if there is none.
    private(set) var lastDeletion: UInt64 = 0
    /// Whether any policy is live.
    private(set) var hasLiveTopics = false
    /// Increases when `all` changes.
    package private(set) var policyVersion = 0
    /// Increases with every change.
    private(set) var version = 0

    init() { read(DocumentMap()) }

    /// The same rules with policies that delete nothing, and that refuse publishers when the memory is full. Purges and
    /// erasures still apply, because clients have asked for them.
    var withoutLimits: RetentionRules {
        var rules = self
        rules.all = all.map {
            Rule(
                topic: $0.topic, pattern: $0.pattern, policy: RetentionPolicy(), isStored: $0.isStored,
                isProtected: $0.isProtected)
        }
        return rules
    }

    /// The rules as they would be without the policy for a pattern.
    package func removing(_ topic: Name) -> RetentionRules {
        var rules = self
        rules.all.removeAll { $0.topic == topic }
        return rules
    }

    /// The rules as they would be with a live policy for a pattern.
    package func makingLive(_ topic: Name) -> RetentionRules {
        guard let pattern = TopicPattern(topic) else { return self }
        var rules = removing(topic)
        rules.all.append(Rule(topic: topic, pattern: pattern, policy: .live, isStored: true, isProtected: false))
        rules.all.sort { $0.pattern.isMoreSpecific(than: $1.pattern) }
        rules.hasLiveTopics = true
        return rules
    }

    /// Updates the rules from the documents. A policy that cannot be read is replaced by one without limits.
    mutating func read(_ documents: borrowing DocumentMap) {
        var policies = Self.fallbacks.merging(Self.protected) { $1 }
        var stored: Set<Name> = []
        for field in documents.fields(of: Self.policies) {
            policies[Name(field.name)] =
                (try? RetentionPolicy(json: JSONValue(field.value), .stored)) ?? RetentionPolicy()
            stored.insert(Name(field.name))
        }
        let protected = Self.protected.keys.compactMap { TopicPattern($0)?.pattern }
        let rules = policies.compactMap { topic, policy in
            TopicPattern(topic).map { pattern in
                Rule(
                    topic: topic, pattern: pattern, policy: policy, isStored: stored.contains(topic),
                    isProtected: protected.contains { $0.covers(pattern.pattern) })
            }
        }.sorted { $0.pattern.isMoreSpecific(than: $1.pattern) }
        let purges = documents.fields(of: Self.purges).compactMap { Purge($0) }
        var erasures: [UUID: UInt64] = [:]
        for field in documents.fields(of: Self.erasures) {
            if let id = UUID(field.name) { erasures[id] = field.stamp.time }
        }
        if rules != all { policyVersion += 1 }
        if rules != all || purges != purged || erasures != erased { version += 1 }
        (all, purged, erased) = (rules, purges, erasures)
        hasLiveTopics = rules.contains(where: \.policy.isLive)
        lastDeletion = max(purges.map(\.time).max() ?? 0, erasures.values.max() ?? 0)
    }

    /// The index in `all` of the rule for an event.
    package func index(_ kind: EventKind, _ address: RawSpan) -> Int {
        for at in all.indices where all[at].pattern.matches(kind, address) { return at }
        return all.count - 1
    }

    /// Whether a client's events on a topic enter no log (`LiveTopics`).
    func isLive(_ topic: RawSpan) -> Bool { all[index(.bus, topic)].policy.isLive }

    /// Whether that holds for every topic that matches a pattern.
    package func isLive(all pattern: AddressPattern) -> Bool {
        guard hasLiveTopics, pattern.segments.first != .text(Array("hypha".utf8)) else { return false }
        for rule in all where !rule.pattern.isSystem && rule.pattern.pattern.overlaps(pattern) {
            guard rule.policy.isLive else { return false }
            if rule.pattern.pattern.covers(pattern) { return true }
        }
        return false
    }

    /// The hybrid time up to which the events at an address are purged; zero if none is.
    func purgeTime(_ kind: EventKind, _ address: RawSpan) -> UInt64 {
        var time: UInt64 = 0
        for purge in purged where purge.time > time && purge.pattern.matches(kind, address) { time = purge.time }
        return time
    }

    /// The hybrid time up to which an event is purged or erased.
    func deletionTime(_ id: UUID, _ kind: EventKind, _ address: RawSpan) -> UInt64 {
        max(erased[id] ?? 0, purgeTime(kind, address))
    }

    /// Whether an event was purged or erased.
    package func isErased(_ event: ArchivedEvent) -> Bool {
        let json = event.json
        return isErased(event.view, json.span.bytes, at: event.time)
    }

    func isErased(_ event: EventView, _ json: RawSpan, at time: UInt64) -> Bool {
        time <= lastDeletion && time <= deletionTime(event.id, event.kind, json.extracting(event.address))
            || enclosesErased(event, json)
    }

    /// Whether an event is a dead letter with a copy of a purged or erased event. The copy's stamp decides, because a
    /// node that has not received the erasure yet can write the letter later.
    func enclosesErased(_ event: EventView, _ json: RawSpan) -> Bool {
        guard lastDeletion > 0, event.isDeadLetter(json), let fields = try? BusFields(json, isStored: true),
            let data = fields[.data]?.range, let enclosed = EnclosedEvent(in: json.extracting(data))
        else { return false }
        let copy = json.extracting(data).extracting(enclosed.range).array
        let time = deletionTime(enclosed.view.id, enclosed.view.kind, copy.span.bytes.extracting(enclosed.view.address))
        guard time > 0, let stamp = (try? JSONValue(copy))?["stamp"]?.string.flatMap({ HybridTimestamp(text: $0) })
        else { return false }
        return stamp.time <= time
    }
}
