import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Delivers messages to members' clients as events on the topic `Messages`, and records delivery receipts.
extension Chats {
    // MARK: - Live delivery

    package mutating func deliver(_ event: AppliedEvent, _ tx: inout Transaction) {
        let position = event.position
        guard event.kind == .chat, !tx.clients.sessions.chatChannels.isEmpty, tx.events.holds(position),
            !tx.clients.isDeliveryStopped(at: position)
        else { return }
        refresh(tx)
        guard let (chat, entry) = index.find(position, event.view, tx), index[chat].includes(entry) else { return }
        let name = index.address(of: chat).canonical
        var channels: [ChannelID] = []
        var fields = PayloadFingerprints()
        for participant in listeners(in: chat, tx.clients.sessions.chatChannels) {
            guard let role = index[chat].role(of: participant), index[chat].maySee(entry, (participant, role)) else {
                continue
            }
            let own = tx.clients.sessions.chatChannels[index[chat].name(of: participant)] ?? []
            let wanted =
                tx.events.read(at: position, for: .node) { json in
                    own.filter { channel in
                        let subscription = tx.clients.sessions.subscription(of: channel)
                        return subscription.grants?.allows(.read, .chat, name.span.bytes) ?? true
                            && subscription.filters.contains { $0.matches(event.view, json, &fields) }
                    }
                } ?? []
            guard !wanted.isEmpty else { continue }
            channels += wanted
            if participant != Int(entry.sender) { noteDelivered(chat, participant, entry.time, tx) }
        }
        guard !channels.isEmpty else { return }
        let json = json(of: FoundEvent(at: position, tx.events), entry, in: chat, tx)
        tx.clients.broadcast(privateEvent: json, at: position, on: channels)
        counters.shown += channels.count
    }

    /// The chat's participants that are subscribed at this node. Iterates over the smaller of the two sets.
    private func listeners(in chat: Int, _ channels: [Name: Set<ChannelID>]) -> [Int] {
        let participants = index[chat].participants
        if participants.count < channels.count {
            return participants.keys.indices.filter { channels[Name(bytes: participants.keys[$0])] != nil }
        }
        return channels.keys.compactMap { index[chat].participant($0) }
    }

    /// The keys in the `data` of a message's event, and the fields of the message that they repeat.
    private static let eventFields: [(key: StaticString, field: ChatField)] = [
        ("from", .from), ("to", .to), ("chat_id", .chatID), ("content", .content), ("message_type", .messageType),
        ("is_private", .isPrivate), ("langchain_context", .langchainContext), ("metadata", .metadata),
        ("messageId", .id), ("chatId", .chatID), ("timestamp", .timestamp),
    ]

    /// A message as an event on the topic `Messages`.
    private func json(of message: FoundEvent, _ entry: ChatTimeline.Entry, in chat: Int, _ tx: borrowing Transaction)
        -> [UInt8]
    {
        var out: [UInt8] = []
        let chatID = index.id(of: chat).canonical
        tx.events.read(message, for: .node) { json in
            guard let fields = try? ChatFields(json), let id = fields[.id], let from = fields[.from] else { return }
            out.reserveCapacity(json.byteCount + 384)
            out.append(constant: "{\"id\":")
            JSONText.compact(id, json, into: &out)
            out.append(constant: ",\"topic\":\"Messages\",\"type\":\"MessageSent\"")
            out.append(member: "source", from, json)
            out.append(constant: ",\"data\":{\"message_id\":")
            JSONText.compact(id, json, into: &out)
            for (name, field) in Self.eventFields {
                if field == .chatID {
                    _ = out.append(member: name, canonical: chatID)
                } else if let value = fields[field] {
                    out.append(member: name, value, json)
                }
            }
            out.append(constant: ",\"eventType\":\"MessageSent\"")
            if index[chat].isAfterRemoval(entry) { out.append(constant: ",\"after_removal\":true") }
            out.append(constant: "},")
            // Copy the remaining fields, from `timestamp` on, which the accepting node appended.
            out.append(copying: json.extracting(fields.timestampKey..<json.byteCount))
        }
        return out
    }

    // MARK: - Resuming

    /// Replays missed messages to a client, interleaved with its other missed events.
    mutating func resume(_ session: SessionID, _ tx: inout Transaction) {
        refresh(tx)
        while true {
            switch tx.clients.nextMissed(session) {
            case .done: return
            case .needsPositions(let start):
                guard let agent = tx.clients.sessions[session]?.agent else { continue }
                let positions = Set(memberships(of: agent, tx).map(index.address)).sorted().flatMap { address in
                    tx.events.index.positions(from: start, .chat, address: address.canonical.span.bytes)
                }
                tx.clients.add(missed: positions, to: session)
            case .show(let position):
                guard let json = missed(position, by: session, tx) else { continue }
                tx.clients.sendMissed(to: session) { $0 += json }
            case .showArchived(let event):
                guard let (chat, entry) = index.find(event),
                    let json = json(of: FoundEvent(event), entry, in: chat, for: session, tx)
                else { continue }
                tx.clients.sendMissed(to: session) { $0 += json }
            }
        }
    }

    /// A missed message as an event; nil if the client may not read it or has already received it.
    private mutating func missed(
        _ position: Int, by session: SessionID, _ tx: borrowing Transaction
    ) -> [UInt8]? {
        var fields = PayloadFingerprints()
        guard let state = tx.clients.sessions[session], !tx.clients.hasSeen(position, session),
            let view = tx.events.read(
                at: position, for: .node,
                { json in
                    EventView(json).flatMap { view in
                        (state.filters ?? []).contains { $0.matches(view, json, &fields) } ? view : nil
                    }
                }),
            let (chat, entry) = index.find(position, view, tx),
            !tx.clients.hasSeenCopy(ofEventAt: position, session)
        else { return nil }
        return json(of: FoundEvent(at: position, tx.events), entry, in: chat, for: session, tx)
    }

    /// A message as an event for one client, and a note of its delivery; nil if the client may not read it.
    private mutating func json(
        of message: FoundEvent, _ entry: ChatTimeline.Entry, in chat: Int, for session: SessionID,
        _ tx: borrowing Transaction
    ) -> [UInt8]? {
        guard let state = tx.clients.sessions[session], index[chat].includes(entry),
            state.caller.may(.read, .chat, index.id(of: chat)),
            let member = state.agent.flatMap(index[chat].member), index[chat].maySee(entry, member)
        else { return nil }
        if member.participant != Int(entry.sender) { noteDelivered(chat, member.participant, entry.time, tx) }
        return json(of: message, entry, in: chat, tx)
    }

    // MARK: - Receipts

    /// Delivery receipts are batched for this long.
    private static let receiptsEveryMs: UInt64 = 1_000
    /// Each receipt delays the next batch by this much, which limits the rate to 100 receipts per second.
    private static let msPerReceipt: UInt64 = 10
    private static let receiptsPerPut = 500

    mutating func noteDelivered(_ chat: Int, _ participant: Int, _ time: UInt64, _ tx: borrowing Transaction) {
        guard index[chat][participant].deliveredThrough < time,
            index.pendingReceipts[chat]?[participant] ?? 0 < time
        else { return }
        index.pendingReceipts[chat, default: [:]][participant] = time
        receiptsDue =
            receiptsDue
            ?? max(tx.now.advanced(milliseconds: Self.receiptsEveryMs), nextReceipts ?? tx.now)
    }

    mutating func writeDeliveryReceipts(_ tx: inout Transaction) {
        guard let due = receiptsDue, due <= tx.now else { return }
        let later = tx.now.advanced(milliseconds: Self.receiptsEveryMs)
        refresh(tx)
        var written = 0
        for chat in index.pendingReceipts.keys.sorted() where written < Self.receiptsPerPut {
            index[chat].readReceipts(tx)
            let news = (index.pendingReceipts.removeValue(forKey: chat) ?? [:]).filter { participant, time in
                index[chat].role(of: participant) != nil && index[chat][participant].deliveredThrough < time
            }.sorted { $0.key < $1.key }
            guard !news.isEmpty else { continue }
            let (batch, rest) = (news.prefix(Self.receiptsPerPut), news.dropFirst(Self.receiptsPerPut))
            if !rest.isEmpty { index.pendingReceipts[chat] = Dictionary(uniqueKeysWithValues: rest.map { ($0, $1) }) }
            let times = Dictionary(uniqueKeysWithValues: batch.map { ($0, $1) })
            if (try? writeReceipts(chat, times, Receipt.deliveredPrefix, &tx)) != nil { written += batch.count }
        }
        let next = tx.now.advanced(milliseconds: UInt64(written) * Self.msPerReceipt)
        nextReceipts = next
        receiptsDue = index.pendingReceipts.isEmpty ? nil : max(later, next)
    }

    /// Writes read or delivery receipts (selected by `prefix`) for the given participants. Each log writes its own
    /// field, so this also removes obsolete fields left by this node's earlier logs and by former members.
    mutating func writeReceipts(
        _ chat: Int, _ times: [Int: UInt64], _ prefix: String, entries: ReadEntries? = nil, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let name = DocumentKind.receipts.name(index.key(of: chat))
        var changes: [DocumentMap.Change] = tx.documents.exists(name) ? [] : [.create]
        for (participant, time) in times.sorted(by: { $0.key < $1.key }) {
            var value: [UInt8] = []
            value.append(littleEndian: time)
            entries?.encode(into: &value)
            let field = "\(prefix)\(index[chat].name(of: participant))/\(tx.cluster.myLog)"
            changes.append(.set(field: field, value: value))
        }
        func hasEnded(_ log: ReplicaID) -> Bool {
            let node = tx.cluster.node(of: log)
            return node == tx.cluster.me || tx.cluster.member(node) == nil
        }
        index[chat].readReceipts(tx)
        for (participant, time) in times.sorted(by: { $0.key < $1.key }) {
            for field in index[chat][participant].receipts
            where field.key == index.key(of: chat) && field.name.starts(with: prefix.utf8) && field.receipt.time <= time
            {
                guard field.receipt.log != tx.cluster.myLog, hasEnded(field.receipt.log), field.exists(tx) else {
                    continue
                }
                changes.append(.expire(field: field.text, written: field.stamp))
            }
        }
        let stamp = try tx.put(name, Array(changes.prefix(DocumentMap.maximumChanges)))
        index[chat].hasStaleReceipts = true
        counters.receipts += times.count
        return stamp
    }
}
