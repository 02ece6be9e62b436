import CRDT
import Engine
import JSON
import ServiceKit

/// Deleting a chat leaves its messages in the log. The imported document has the original time of creation, so they belong
/// to it again. Only missing messages are written, and those get new stamps, to which memberships and read marks are adapted.
extension Chats {
    package static let exports: [ExportRule] = [
        ExportRule(.chat) { try decide($0, $1, $2) }.with {
            var events = EventRule()
            events.isWork = false
            events.history = ("hypha.chats.>", { $0.address })
            events.pending = { firstUnread(in: $0) }
            events.omission = { event, tx in
                event.view.kind == .chat ? try tx.with(Self.self) { $0.omission(of: event, $1) } : nil
            }
            events.adopt = { events, tx in
                let messages = events.filter { $0.event.view.kind == .chat }
                try tx.with(Self.self) { chats, tx in
                    try chats.endAbsences(before: messages, &tx)
                    try chats.advanceMarks(over: messages, &tx)
                }
            }
            events.begin = { events, tx in try tx.with(Self.self) { try $0.begin(importing: events, &$1) } }
            $0.events = events
        },
        ExportRule(.receipts) { document, _, tx in
            tx.documents.exists(document.name) ? .present : .write { try document.write(&$0) }
        }.part(of: .chat),
        // The queue and the current turn belong to connected agents.
        ExportRule(.turn) { document, _, _ in
            _ = try TurnState.rulesField.value(in: document.stored)
            return .write { try document.write(&$0) }
        }.preparing { [$0.filter { $0.name == TurnState.rulesField.name }].filter { !$0.contents.isEmpty } }
            .part(of: .chat),
    ]

    private static func decide(
        _ document: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        let exists = tx.documents.exists(document.name)
        let creations = document.contents.filter { $0.name.hasPrefix(Chat.Field.bornPrefix) }
        guard !exists || creations.contains(where: { tx.documents.value(of: $0.name, in: document.name) == $0.value })
        else { return .omitted(reason: "another chat has this id; delete that one first") }
        _ = try Chat.Field.createdMs.value(in: document.stored)
        _ = try Chat.Field.processor.value(in: document.stored)
        let former = try Chat.Field.members.entries(in: document.stored).filter { !$0.value.isIn }
        // Exactly the current members have a role.
        let isSame = document.isStored(tx) { $0.hasPrefix(Chat.Field.members.prefix) }
        return options.decide(exists: exists, isSame: isSame) { tx in
            // A stored absence may already allow for imported messages.
            let absent = Set(try Chat.Field.members.entries(of: document.key, tx).filter { !$0.value.isIn }.map(\.key))
            let kept = Set(former.filter { absent.contains($0.key) }.map { Name($0.field.name) })
            // Members who have joined since stay, because their messages would be hidden without them.
            try document.filter { !kept.contains(Name($0.name)) }
                .replace(&tx) { $0 != Chat.Field.topic.name && $0 != Chat.Field.processor.name }
            for entry in former where !absent.contains(entry.key) {
                let membership = entry.value.adding(absence: entry.field.stamp.time, tx.cluster.uniqueStamp().time)
                let changes = [Chat.Field.members[entry.key].set(membership), Chat.Field.roles[entry.key].unset]
                try tx.put(document.name, changes, for: document.owner)
            }
            // Nodes then read the whole document, and not only the fields after the last membership that they know.
            if exists { try tx.put(document.name, [.create], for: document.owner) }
        }
    }

    private typealias Restamped = (event: ExportedEvent, stamp: HybridTimestamp)

    /// An earlier import has given these messages stamps that may fall into an absence of their senders. Such an absence
    /// then ends before them, so that they stay visible.
    private mutating func endAbsences(before messages: [Restamped], _ tx: inout Transaction) throws {
        for (event, stamp) in messages where omission(of: event, tx) == nil {
            let (id, sender, time) = (event.address, event.name(event.view.agent), stamp.time)
            guard let chat = index.chat(id), let number = index[chat].participant(sender),
                index[chat][number].wasOut(at: time), var membership = index[chat][number].membership
            else { continue }
            if !membership.isIn {
                membership = membership.adding(absence: index[chat][number].changed.time, tx.cluster.uniqueStamp().time)
            }
            membership.away = membership.away.map { (from: $0.from, to: $0.from < time ? min($0.to, time) : $0.to) }
            try put(id, [Chat.Field.members[sender].set(membership)], &tx)
        }
    }

    /// Likewise, the messages may now follow the read marks that had covered them.
    private mutating func advanceMarks(over messages: [Restamped], _ tx: inout Transaction) throws {
        var byChat: [Int: [UInt64: ExportedEvent]] = [:], ranges: [Int: ClosedRange<UInt64>] = [:]
        for (event, stamp) in messages where omission(of: event, tx) == nil {
            if let chat = index.chat(event.address) { byChat[chat, default: [:]][stamp.time] = event }
        }
        for (chat, events) in byChat {
            let id = index.id(of: chat)
            index[chat].readReceipts(id, tx)
            let first = index[chat].members.map { index[chat].readMark(of: $0) }.min()
            if let first, let last = events.keys.max(), first < last { ranges[chat] = first + 1...last }
        }
        let archived = try archivedEntries(in: ranges, tx)
        for (chat, range) in ranges.sorted(by: { $0.key < $1.key }) {
            let (state, events) = (index[chat], byChat[chat] ?? [:])
            var marks: [(Int, UInt64)] = []
            for reader in state.members where state.readMark(of: reader) >= archived.completeFrom {
                let (mark, name) = (state.readMark(of: reader), state.name(of: reader))
                func staysUnread(_ entry: ChatTimeline.Entry) -> Bool {
                    state.isUnread(entry, by: reader) && events[entry.time]?.endsReadMessages(of: name) != false
                }
                var end = archived.entries[chat]?.last(where: staysUnread)?.time ?? range.upperBound + 1
                state.timeline.ascending(from: mark) { entry in
                    if tx.events.holds(entry.position), staysUnread(entry) { end = min(end, entry.time) }
                    return entry.time < end
                }
                if let last = events.keys.filter({ mark < $0 && $0 < end }).max() { marks.append((reader, last)) }
            }
            try write(marks, in: chat, &tx)
        }
    }

    /// By chat: the newest archived messages within a range of hybrid times, newest first. Throws to wait for the archive.
    private mutating func archivedEntries(in ranges: [Int: ClosedRange<UInt64>], _ tx: borrowing Transaction) throws
        -> (entries: [Int: [ChatTimeline.Entry]], completeFrom: UInt64)
    {
        var wanted: [[UInt8]: ClosedRange<UInt64>] = [:], entries: [Int: [ChatTimeline.Entry]] = [:]
        for (chat, range) in ranges where tx.mayHaveArchived(from: range.lowerBound) {
            wanted[index.id(of: chat).canonical] = range
        }
        guard !wanted.isEmpty else { return ([:], 0) }
        let page = try tx.archived(
            ArchiveQuery(.addresses(.chat, wanted), before: nil, most: 8 * ExportFormat.maximumLines))
        for event in page.events {
            if let (chat, entry) = index.find(event) { entries[chat, default: []].append(entry) }
        }
        return (entries, page.next?.time ?? 0)
    }

    // MARK: - Agents

    /// An agent's chat, with the field that stores its role. The field's time is that of joining.
    package typealias ExportedRole = (chat: Name, creation: ChatCreation?, role: DocumentMap.Field)

    /// The chats of each agent.
    package static func roles(in documents: DocumentMap) -> [Name: [ExportedRole]] {
        var found: [Name: [ExportedRole]] = [:]
        let prefix = Chat.Field.roles.prefix
        for chat in documents.names(prefix: DocumentKind.chat.prefix).map({ Name(bytes: $0) }) {
            let creation = ChatCreation(of: chat, in: documents)
            for field in documents.fields(of: DocumentKind.chat.name(chat), prefix: prefix) {
                let agent = Name(field.name.dropping(bytes: prefix.utf8.count))
                let membership = documents.value(of: Chat.Field.members[agent].name, in: DocumentKind.chat.name(chat))
                let sinceMs = membership.flatMap { try? ChatMembership(json: JSONValue($0)).sinceMs }
                let role = DocumentMap.Field(
                    name: field.name, value: field.value, stamp: field.stamp, wallMs: sinceMs ?? field.wallMs)
                found[agent, default: []].append((chat, creation, role))
            }
        }
        return found
    }

    /// Whether an agent has left a chat by retiring, and has not returned.
    package static func hasRetired(_ agent: Name, from id: Name, _ tx: borrowing Transaction) throws -> Bool {
        try Chat.Field.members[agent].value(of: id, tx)?.absence == .retired
    }

    /// Returns an imported agent to a chat that it has left by retiring, with its last role or, if `overwriting`, the
    /// exported one. A new owner keeps that role. The time of joining is the original one, because earlier messages count
    /// as read.
    package mutating func reinstate(
        _ agent: Name, in id: Name, as exported: ExportedDocument.Field, overwriting: Bool, _ tx: inout Transaction
    ) throws {
        refresh(tx)
        guard let chat = index.chat(id) else { return }
        var role = try ChatRole.jsonType.read(stored: exported.value, at: "the role in chat \(id.shown)")
        if !overwriting, let last = index[chat].membership(of: agent)?.lastRole { role = last }
        _ = try bring(
            agent, into: chat, role: role == .owner && index[chat].owner != nil ? .admin : role, by: nil,
            sinceMs: exported.wallMs, &tx)
    }

    // MARK: - Messages

    /// Returns, for each message, the members for whom it is the first unread one. The read marks of a deleted chat are
    /// gone, so its messages are unread for `everyMember`.
    private static func firstUnread(in documents: DocumentMap) -> (ExportedEvent) throws -> [Name] {
        var generations: [Name: ChatGenerations] = [:], marks: [Name: [Name: UInt64]] = [:]
        return { event in
            guard event.view.kind == .chat, case let chat = event.address else { return [] }
            if generations[chat] == nil { generations[chat] = ChatGenerations(of: chat, in: documents) }
            guard generations[chat]?.includes(event) == true else { return [ExportedEvent.everyMember] }
            if marks[chat] == nil { marks[chat] = try readMarks(of: chat, documents) }
            let (sender, receiver) = (event.name(event.view.agent), event.name(event.view.receiver))
            let readers = (marks[chat] ?? [:]).filter { reader, time in
                time < event.stamp.time && reader != sender && (!event.view.isPrivate || reader == receiver)
            }.keys.sorted()
            for reader in readers { marks[chat]?[reader] = nil }
            return readers
        }
    }

    private static func readMarks(of chat: Name, _ documents: DocumentMap) throws -> [Name: UInt64] {
        var marks: [Name: UInt64] = [:]
        for entry in try Chat.Field.members.entries(in: documents.fields(of: DocumentKind.chat.name(chat)))
        where entry.value.isIn { marks[entry.key] = entry.value.sinceMs << 16 }
        let name = Array(DocumentKind.receipts.name(chat).utf8)
        documents.readFields(of: name.span.bytes, inOrder: false) { field, value, _ in
            guard let receipt = Receipt(field, value), receipt.isRead else { return }
            let agent = Name(bytes: field.extracting(receipt.agent).array)
            marks[agent] = marks[agent].map { max($0, receipt.time) }
        }
        return marks
    }

    private mutating func omission(of event: ExportedEvent, _ tx: borrowing Transaction) -> String? {
        refresh(tx)
        guard let chat = index.chat(event.address), index[chat].generations.includes(event) else {
            return "its chat was deleted, or has not been imported"
        }
        let sender = index[chat].participant(event.name(event.view.agent))
        return sender.map { index[chat][$0].wasOut(at: event.stamp.time) } == false ? nil : "its sender was no member"
    }

    private mutating func begin(importing events: [ExportedEvent], _ tx: inout Transaction) throws -> EventRule.Finish {
        refresh(tx)
        // Only the marks of these members may advance, because a mark covers all earlier messages.
        var upToDate: [Name: [Int]] = [:]
        var changes: [Name: [Name: DocumentMap.Change]] = [:]
        for event in events where event.view.kind == .chat {
            let (id, sender) = (event.address, event.name(event.view.agent))
            guard let chat = index.chat(id) else { continue }
            if upToDate[id] == nil {
                index[chat].readReceipts(id, tx)
                upToDate[id] = index[chat].members.filter { index[chat].unread($0, tx.events) == 0 }
            }
            // A former member is absent from the stamp of its membership on, so that is written again after its messages.
            guard changes[id]?[sender] == nil, let number = index[chat].participant(sender),
                var membership = index[chat][number].membership, !membership.isIn
            else { continue }
            if index[chat].lateMessages(of: number) > 0 {
                membership = membership.adding(absence: index[chat][number].changed.time, tx.cluster.uniqueStamp().time)
            }
            changes[id, default: [:]][sender] = Chat.Field.members[sender].set(membership)
        }
        var ranges: [Int: ClosedRange<UInt64>] = [:]
        for (id, readers) in upToDate {
            guard let chat = index.chat(id) else { continue }
            ranges[chat] = readers.map { index[chat].readMark(of: $0) }.min().map { $0...UInt64.max }
        }
        for (chat, entries) in try archivedEntries(in: ranges, tx).entries {
            upToDate[index.id(of: chat)]?.removeAll { reader in
                entries.contains { index[chat].isUnread($0, by: reader) }
            }
        }
        return { written, tx in
            let byChat = Dictionary(grouping: written.filter { $0.event.view.kind == .chat }) { $0.event.address }
            for (id, messages) in byChat.sorted(by: { $0.key < $1.key }) {
                try tx.with(Self.self) { chats, tx in
                    if let all = changes[id] { try chats.put(id, all.sorted { $0.key < $1.key }.map(\.value), &tx) }
                    try chats.markRead(messages, in: chats.chat(id), by: upToDate[id] ?? [], &tx)
                }
            }
        }
    }

    private mutating func markRead(
        _ messages: [(event: ExportedEvent, position: Int)], in chat: Int, by readers: [Int], _ tx: inout Transaction
    ) throws {
        let marks = readers.compactMap { reader in
            let read = messages.prefix { !$0.event.endsReadMessages(of: index[chat].name(of: reader)) }
            return read.last.map { (reader, tx.events.stamp(at: $0.position).time) }
        }
        try write(marks, in: chat, &tx)
    }

    private mutating func write(_ marks: [(Int, UInt64)], in chat: Int, _ tx: inout Transaction) throws {
        for start in stride(from: 0, to: marks.count, by: Self.receiptsPerPut) {
            let times = Dictionary(uniqueKeysWithValues: marks[start...].prefix(Self.receiptsPerPut))
            _ = try writeReceipts(chat, times, Receipt.readPrefix, &tx)
        }
    }
}

extension ExportedEvent {
    /// In `pending`, this name means all members of a chat. No agent has an empty id.
    fileprivate static let everyMember: Name = ""

    /// Whether an import must keep a member's read mark before this message.
    fileprivate func endsReadMessages(of member: Name) -> Bool {
        isPending(for: member, of: .chat) || isPending(for: Self.everyMember, of: .chat)
    }
}

extension ChatGenerations {
    /// Nil if no chat has this id.
    fileprivate init?(of chat: Name, in documents: DocumentMap) {
        guard documents.exists(DocumentKind.chat.name(chat)) else { return nil }
        let creations = documents.fields(of: DocumentKind.chat.name(chat), prefix: Chat.Field.bornPrefix)
        self.init(own: Set(creations.map(\.value).compactMap { $0.span.bytes.packedTime }))
    }

    /// Whether an exported message was sent to this chat.
    fileprivate func includes(_ message: ExportedEvent) -> Bool {
        let json = message.json
        return (own.min() ?? 0) <= message.stamp.time && includes(Self.read(json.span.bytes, message.view))
    }
}

extension Chat {
    fileprivate func isUnread(_ entry: ChatTimeline.Entry, by reader: Int) -> Bool {
        entry.time > readMark(of: reader) && !entry.isCopy && entry.sender != UInt32(reader)
            && (!entry.isPrivate || entry.receiver == reader) && includes(entry) && !isAfterRemoval(entry)
    }
}

extension ChatMembership {
    fileprivate func adding(absence from: UInt64, _ to: UInt64) -> Self {
        var membership = self
        membership.away = (away + [(from, to)]).suffix(Self.maximumAway)
        return membership
    }
}
