import CRDT
import Engine
import JSON
import ServiceKit

extension Mailboxes {
    /// A mailbox opens empty, and its waiting messages follow as imported events. In its own cluster those messages still
    /// exist, so there `redeliver` restores its receipts instead.
    package static let exports = [
        ExportRule(.mailbox) { document, options, tx in
            guard !tx.documents.exists(document.name) else {
                return options.decide(existingConsumer: document, start: Mailbox.openedPrefix, tx)
            }
            if options.redelivers, options.isFromThisCluster(document) { return .write { try document.write(&$0) } }
            let marks = document.filter { !$0.name.contains("/") && $0.name != Mailbox.coordinatorField }
            return .write { tx in
                try marks.write(&tx)
                let time = tx.cluster.uniqueStamp().time
                let changes: [DocumentMap.Change] = [
                    .set(field: Mailbox.openedPrefix + "\(tx.cluster.myLog)") { $0.append(littleEndian: time) },
                    setCoordinator(tx.cluster.coordinator(of: document.key.text, preferred: nil)),
                ]
                try tx.put(document.name, changes, for: document.owner)
            }
        }.with {
            var events = EventRule()
            events.history = ("hypha.direct_messages.>", { $0.receiver })
            events.pending = { pendingMailboxes(in: $0) }
            events.begin = { try begin(importing: $0, $1) }
            $0.events = events
            $0.selectedWith = { DocumentKind.agent.name(Name(canonical: $0.bytes.span.bytes) ?? $0) }
        }
    ]

    private static func pendingMailboxes(in documents: DocumentMap) -> (ExportedEvent) -> [Name] {
        let keys = documents.names(prefix: DocumentKind.mailbox.prefix).map { Name(bytes: $0) }
        var mailboxes: [Name: Mailbox] = [:]
        for key in keys { mailboxes[key, default: Mailbox()].read(key, documents) }
        return { event in
            guard event.view.kind == .message, case let log = event.stamp.replica,
                !Receipts.isExpired(log, event.sequence, in: documents)
            else { return [] }
            let sender = Name(bytes: event.json[event.view.agent])
            return (event.isBroadcast ? keys.filter { $0 != sender } : [event.receiver]).filter { key in
                mailboxes[key]?.opened ?? .max <= event.stamp.time
                    && mailboxes[key]?.settled[log]?.isSettled(event.sequence) != true
            }
        }
    }

    private static func begin(importing events: [ExportedEvent], _ tx: borrowing Transaction) throws -> EventRule.Finish
    {
        let messages = events.filter { $0.view.kind == .message }
        let keys =
            messages.contains(where: \.isBroadcast) ? tx.keys(of: .mailbox) : Set(messages.map(\.receiver)).sorted()
        var affected: [(key: Name, progress: ImportedProgress)] = []
        for key in keys where tx.documents.exists(DocumentKind.mailbox.name(key)) {
            let progress = ImportedProgress(of: tx.cluster.myLog, in: DocumentKind.mailbox.name(key), tx)
            try progress.checkCapacity()
            affected.append((key, progress))
        }
        return { written, tx in
            for case (let key, var progress) in affected {
                let taken = written.filter { event, _ in
                    event.view.kind == .message && (event.isBroadcast || event.receiver == key)
                        && !event.isPending(for: key, of: .mailbox)
                }
                try progress.add(taken.map(\.position), &tx) { view, json in
                    let receiver = Name(bytes: json.extracting(view.address).array)
                    return view.kind == .message && (receiver == key || receiver == MailboxIndex.broadcastName)
                }
            }
        }
    }

    /// Whether a message was imported, and an agent had taken it before.
    static func isImportedHistory(at position: Int, for agent: Name, _ tx: borrowing Transaction) -> Bool {
        let (entry, mailbox) = (tx.events.name(ofEntryAt: position), Name(bytes: agent.canonical))
        return ImportedProgress(of: entry.log, in: DocumentKind.mailbox.name(mailbox), tx).includes(entry.sequence)
    }
}

extension ExportedEvent {
    /// The key of the receiver's mailbox.
    fileprivate var receiver: Name { Name(bytes: json[view.address]) }
    fileprivate var isBroadcast: Bool { receiver == MailboxIndex.broadcastName }
}
