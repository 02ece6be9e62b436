import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// A chat and its members, by `ChatKey`.
    package static let chat = DocumentKind(rawValue: "chat")
    /// Read and delivery receipts of the members of a chat, by `ChatKey`.
    static let receipts = DocumentKind(rawValue: "marks")
}

/// The in-memory state of one chat: the contents of its documents, and its message timeline.
///
/// Besides its JSON fields, the document `chat/<key>` holds `born/<node>` (8 bytes): the hybrid clock time at which that
/// node created the chat. The earliest wins. Older messages belong to a deleted chat with the same id, and so
/// may later ones (`ChatGenerations`).
struct Chat: Sendable {
    enum Field {
        static let type = Stored<ChatType>(.chat, "chat_type", .choice)
        static let join = Stored<ChatJoin>(.chat, "join", .choice)
        static let creator = Stored(.chat, "created_by", .anyName)
        static let createdMs = Stored<UInt64>(.chat, "created", .count)
        static let topic = Stored(.chat, "topic", .text)
        static let processor = Stored(.chat, "processor", ChatProcessor.jsonType)
        /// The fingerprint of the request that created the chat, used to recognize retries (`NewChat.fingerprint`).
        static let request = Stored(.chat, "request", .text)
        /// Set once the chat has been restricted or renamed: the creations that were part of it (`ChatIdentity`).
        static let seal = Stored<[Name]>(.chat, "seal", .list(of: .anyName))
        /// The hybrid clock time at which an open chat was closed to joining. Opening it removes the field.
        static let closedAt = Stored<UInt64>(.chat, "closed", .hybridTime)
        static let renamed = Stored(.chat, "renamed", .bool)
        static let bornPrefix = "born/"
    }

    static let maximumParticipants = 65_536

    /// The revision of the document that was read last.
    private var revision: DocumentMap.Revision?
    /// Nil if the chat was deleted, or is part of another one.
    private(set) var identity: ChatIdentity?
    /// The key of the chat of which this creation is a part. Its members and messages are there.
    private(set) var host: Name?
    var exists: Bool { identity != nil }
    private(set) var type = ChatType.group
    private(set) var join = ChatJoin.invite
    private var closedAt: UInt64?
    private(set) var creator: Name = ""
    private(set) var topic: String?
    /// The agent that reviews messages before they are stored, if any.
    private(set) var processor: ChatProcessor?
    /// When the chat was created, on the hybrid logical clock (`HybridTimestamp.time`).
    private(set) var createdAt: UInt64 = 0
    private(set) var createdMs: UInt64 = 0
    private(set) var generations = ChatGenerations()

    private(set) var participants = ByteMap<Participant>()
    private var leaders = ChatLeaders()
    var owner: Int? { leaders.owner }
    var actingAdmin: Int? { leaders.actingAdmin }
    var memberCount: Int { leaders.memberCount }

    var changes = ChatChanges()
    /// Whether some of the fields that were read last were disputed.
    private var wasDisputed = false

    var timeline = ChatTimeline()
    /// Whether the receipts document has changed since it was last read.
    var hasStaleReceipts = true
    /// The revisions of the receipts documents that were read last, by their keys.
    private var receiptRevisions: [Name: DocumentMap.Revision] = [:]
    /// The chat's sort key in the list of chats.
    var listedAt: UInt64?

    init() {}

    // MARK: - Participants

    subscript(participant: Int) -> Participant { participants.values[participant] }
    func name(of participant: Int) -> Name { Name(bytes: participants.keys[participant]) }
    func participant(_ agent: Name) -> Int? { participants.index(of: agent.bytes.span.bytes) }

    /// Returns an agent's participant number, adding the agent if it is new. Nil if the limit is reached.
    mutating func number(of agent: RawSpan) -> Int? {
        if let known = participants.index(of: agent) { return known }
        guard participants.count < Self.maximumParticipants else { return nil }
        return participants.index(of: agent, default: Participant())
    }

    /// Records whether a participant is a registered agent, and recomputes the owner and acting admin.
    mutating func set(_ participant: Int, isAgent: Bool) {
        guard participants.values[participant].isAgent != isAgent else { return }
        participants.values[participant].isAgent = isAgent
        leaders = ChatLeaders(participants)
    }

    /// The members, sorted by name.
    var members: [Int] {
        participants.values.indices.filter { participants.values[$0].isMember }
            .sorted { participants.keys[$0].lexicographicallyPrecedes(participants.keys[$1]) }
    }

    /// The role of a participant; nil for a non-member.
    func role(of participant: Int) -> ChatRole? {
        guard exists, participants.values[participant].isMember else { return nil }
        return leaders.role(of: participant, stored: participants.values[participant].role)
    }

    func member(_ agent: Name) -> Chats.Member? { participant(agent).flatMap { at in role(of: at).map { (at, $0) } } }
    func role(of agent: Name) -> ChatRole? { member(agent)?.role }
    func membership(of agent: Name) -> ChatMembership? { participant(agent).flatMap { self[$0].membership } }
    /// Whether an agent was removed from the chat, as opposed to leaving or retiring.
    func hasRemoved(_ agent: Name) -> Bool { membership(of: agent)?.absence == .removed }
    /// Whether an agent was a guest when it left.
    func wasGuest(_ agent: Name) -> Bool { membership(of: agent)?.lastRole == .guest }

    // MARK: - Messages

    mutating func file(_ entry: ChatTimeline.Entry, _ log: borrowing LogReader) {
        let sender = Int(entry.sender)
        participants.values[sender].firstMessage = min(self[sender].firstMessage, entry.time)
        if !entry.isImported { participants.values[sender].lastMessage = max(self[sender].lastMessage, entry.time) }
        timeline.insert(entry, log)
        timeline.sumFull(log, isHidden)
    }

    /// Whether a message counts as unread for no member. It captures no more than it needs, so the timeline can change.
    private var isHidden: (ChatTimeline.Entry) -> Bool {
        { [participants = participants.values, generations] entry in
            entry.isImported || participants[Int(entry.sender)].wasOut(at: entry.time) || generations.isForeign(entry)
        }
    }

    /// Whether a message belongs to this chat and not to a deleted chat with the same id.
    func includes(_ entry: ChatTimeline.Entry) -> Bool {
        exists && entry.time >= createdAt && !generations.isForeign(entry)
    }

    /// Whether the sender was outside the chat when the message was sent, for example because another node had removed
    /// it.
    func isAfterRemoval(_ entry: ChatTimeline.Entry) -> Bool {
        !entry.isImported && self[Int(entry.sender)].wasOut(at: entry.time)
    }

    /// How many messages an agent has sent since it was removed.
    func lateMessages(of participant: Int) -> Int {
        var count = 0
        let removedAt = self[participant].changedAt
        timeline.descending(from: nil) { entry in
            let isOwn = entry.sender == UInt32(participant) && !entry.isCopy && !generations.isForeign(entry)
            if isOwn, !entry.isImported, entry.time > removedAt { count += 1 }
            return entry.time > removedAt
        }
        return count
    }

    /// Whether a member may see a message. `reader` is nil for an operator.
    func maySee(_ entry: ChatTimeline.Entry, _ reader: Chats.Member?) -> Bool {
        guard let reader else { return !entry.isPrivate }
        if entry.isPrivate, entry.sender != UInt32(reader.participant), entry.receiver != reader.participant {
            return false
        }
        return reader.role.may(.seeRemoved, join: join) || !isAfterRemoval(entry)
    }

    /// The number of a member's unread messages in memory. Call `readReceipts` first.
    mutating func unread(_ participant: Int, _ log: borrowing LogReader) -> Int {
        guard exists, self[participant].isMember else { return 0 }
        let isHidden = isHidden
        let late = lateMessages(for: participant, log).count {
            $0.sender != UInt32(participant) && (!$0.isPrivate || $0.receiver == participant) && !isHidden($0)
        }
        return late + timeline.unread(by: participant, after: readMark(of: participant), log, isHidden)
    }

    /// The hybrid time after which messages are unread for a member.
    func readMark(of participant: Int) -> UInt64 {
        max(self[participant].readThrough, createdAt == 0 ? 0 : createdAt - 1)
    }

    /// The hybrid times of a member's unread messages that may have left memory; nil if there are none. Messages leave it
    /// oldest first, so those after the first one in memory are all there.
    func evictedUnreadTimes(of participant: Int, _ log: borrowing LogReader) -> ClosedRange<UInt64>? {
        var first = UInt64.max
        timeline.ascending(from: 0) { entry in
            if log.holds(entry.position) { first = entry.time }
            return first == .max
        }
        let mark = readMark(of: participant)
        return mark < first && first - mark > 1 ? mark + 1...first - 1 : nil
    }

    // MARK: - Documents

    /// Loads a chat from its documents, without its messages.
    init(key: Name, _ tx: borrowing Transaction) { _ = read(key, tx) }

    /// Reloads the chat's documents. Returns the participants whose membership has changed.
    ///
    /// If the chat has one document, and that was not created, removed or replaced, it reads only the members that were
    /// written after the last known membership. This relies on memberships never being unset, and on roles being unset
    /// only with one.
    mutating func read(_ key: Name, _ tx: borrowing Transaction, isAnew: Bool = false) -> [Int] {
        var changed: [Int] = []
        let (document, whole) = (DocumentKind.chat.name(key), ChatIdentity.containing(key, in: tx.documents))
        let earlierKeys = identity?.keys
        (identity, host) = whole?.key == key ? (whole, nil) : (nil, whole?.key)
        let earlier = exchange(&revision, with: tx.documents.revision(of: document))
        _ = Self.reporting(key, tx) { try self.changes.follow(key, in: tx.documents) }
        let (changes, disputed) = (self.changes, exists ? self.changes.disputedFields : [:])
        func setting<Value>(_ field: Stored<Value>) -> Value? {
            Self.reporting(key, tx) {
                disputed.isEmpty
                    ? try field.value(of: key, tx) : try changes.value(of: field, of: key, in: tx.documents)
            }
        }
        // Closing or opening the chat can change a membership that was not written.
        let earlierClosing = exchange(&closedAt, with: setting(Field.closedAt))
        let isAnew =
            exchange(&wasDisputed, with: !disputed.isEmpty) || wasDisputed || isAnew || closedAt != earlierClosing
        let isUpdate =
            !isAnew && createdAt != 0 && earlierKeys == [key] && identity?.keys == [key]
            && revision?.continues(earlier) == true
        if isUpdate, revision == earlier { return [] }
        if earlierKeys != identity?.keys { hasStaleReceipts = true }
        func parse<Value>(_ bytes: [UInt8], as type: JSONType<Value>) -> Value? {
            Self.reporting(key, tx) { try type.read(stored: bytes, at: "of a chat member") }
        }
        (type, join) = (setting(Field.type) ?? .group, setting(Field.join) ?? .invite)
        (creator, topic, processor) = (setting(Field.creator) ?? "", setting(Field.topic), setting(Field.processor))
        (createdAt, createdMs) = (isUpdate ? createdAt : .max, setting(Field.createdMs) ?? 0)
        var generations = ChatGenerations(
            own: isUpdate ? self.generations.own : [], since: tx.documents.created(document)?.time ?? 0)
        let rebuilt = isUpdate ? 0..<0 : participants.values.indices
        for number in rebuilt { participants.values[number].role = nil }
        func isKnown(_ field: RawSpan, _ stamp: HybridTimestamp) -> Bool {
            guard isUpdate, let agent = field.range(after: Field.members.prefix) else { return false }
            return participants.index(of: field.extracting(agent)).map { self[$0].changed } == stamp
        }
        // A merged creation adds only the agents of which the earlier ones have no record, and none above a member.
        var listed: Set<Int> = []
        for part in identity?.keys ?? [] {
            func add(_ field: RawSpan, _ value: RawSpan, _ stamp: HybridTimestamp) {
                if let agent = field.range(after: Field.members.prefix) {
                    guard let number = number(of: field.extracting(agent)), listed.insert(number).inserted,
                        isAnew || self[number].changed != stamp
                    else { return }
                    changed.append(number)
                    set(number, parse(value.array, as: ChatMembership.jsonType)?.inEffect(closedAt: closedAt), stamp)
                    participants.values[number].isAgent = tx.agents.exists(self.name(of: number))
                } else if let agent = field.range(after: Field.roles.prefix) {
                    guard let number = number(of: field.extracting(agent)), part == key || self[number].role == nil
                    else { return }
                    let role: ChatRole? = parse(value.array, as: .record)
                    participants.values[number].role = part == key ? role : role.map { min($0, .member) }
                    participants.values[number].roleStamp = stamp
                } else if field.range(after: Field.bornPrefix) != nil, let time = value.packedTime {
                    createdAt = min(createdAt, time)
                    generations.own.insert(time)
                }
            }
            let replaced = part == key ? disputed : [:]
            tx.documents.readFields(of: DocumentKind.chat.name(part), after: isKnown) { field, value, stamp in
                if replaced.isEmpty || replaced.index(forKey: Name(field.string)) == nil { add(field, value, stamp) }
            }
            for case (let field, let version?) in replaced.sorted(by: { $0.key < $1.key }) {
                let (name, value) = (field.bytes, version.bytes)
                add(name.span.bytes, value.span.bytes, version.stamp)
            }
        }
        if exchange(&self.generations, with: generations) != generations { timeline.recount(from: 0) }
        for number in changed
        where isUpdate && tx.documents.value(of: Field.roles[name(of: number)].name, in: document) == nil {
            participants.values[number].role = nil
        }
        for number in rebuilt where !listed.contains(number) && self[number].membership != nil {
            changed.append(number)
            set(number, nil, HybridTimestamp(time: 0, replica: ReplicaID(0)))
        }
        if createdAt == .max { createdAt = 0 }
        if createdMs == 0 { createdMs = createdAt >> 16 }
        leaders = ChatLeaders(participants)
        return changed
    }

    private mutating func set(_ number: Int, _ membership: ChatMembership?, _ stamp: HybridTimestamp) {
        let before = self[number].inThrough
        participants.values[number].membership = membership
        participants.values[number].changed = stamp
        // Invalidate the cached unread counts for the messages that this membership change can affect.
        timeline.recount(from: max(self[number].firstMessage, min(before, self[number].inThrough)))
    }

    /// Reports an unreadable value and returns nil for it, so that it does not hide the rest of the chat.
    static func reporting<Value>(_ id: Name, _ tx: borrowing Transaction, _ read: () throws -> Value?) -> Value? {
        do { return try read() } catch { tx.report(NodeError(error), while: "chat \(id.shown)") }
        return nil
    }

    /// Reads the receipts that were written since the last call. They only rise, so one that has expired changes nothing. If a
    /// document was removed or replaced, it reads them all again.
    mutating func readReceipts(_ tx: borrowing Transaction) {
        guard exchange(&hasStaleReceipts, with: false) else { return }
        var revisions: [Name: DocumentMap.Revision] = [:]
        for key in identity?.keys ?? [] { revisions[key] = tx.documents.revision(of: DocumentKind.receipts.name(key)) }
        let earlier = exchange(&receiptRevisions, with: revisions)
        if earlier.contains(where: { revisions[$0]?.continues($1) != true }) { forgetReceipts() }
        for key in revisions.keys.sorted() { addReceipts(of: key, tx) }
    }

    /// Makes `readReceipts` read all receipts again, because a merge may have changed any.
    mutating func noteMergedReceipts() {
        forgetReceipts()
        hasStaleReceipts = true
    }

    private mutating func forgetReceipts() {
        for number in participants.values.indices {
            participants.values[number].receipts = []
            participants.values[number].readEntries = ReadEntries()
            (participants.values[number].read, participants.values[number].delivered) = (0, 0)
        }
    }

    /// Each restart of a node adds fields to a participant's receipts, and lets others expire.
    private static let usualReceiptFields = 16

    private mutating func addReceipts(of key: Name, _ tx: borrowing Transaction) {
        let document = DocumentKind.receipts.name(key)
        func isKnown(_ field: RawSpan, _ stamp: HybridTimestamp) -> Bool {
            guard let agent = Receipt.agent(in: field), let number = participants.index(of: field.extracting(agent))
            else { return false }
            return self[number].receipts.contains { $0.stamp == stamp && $0.key == key && field.isEqual(to: $0.name) }
        }
        tx.documents.readFields(of: document, after: isKnown) { field, value, stamp in
            guard let receipt = Receipt(field, value), let number = number(of: field.extracting(receipt.agent)) else {
                return
            }
            if receipt.isRead {
                participants.values[number].read = max(self[number].read, receipt.time)
                participants.values[number].readEntries.merge(ReadEntries(receipt: value, time: receipt.time))
            } else {
                participants.values[number].delivered = max(self[number].delivered, receipt.time)
            }
            let (name, hasMany) = (field.array, self[number].receipts.count >= Self.usualReceiptFields)
            participants.values[number].receipts.removeAll {
                $0.key == key && ($0.name == name || hasMany && !$0.exists(tx))
            }
            participants.values[number].receipts.append(
                ReceiptField(key: key, name: name, stamp: stamp, receipt: receipt))
        }
    }
}
