import CRDT
import Engine
import JSON
import Mailboxes
import Queues
import ServiceKit
import Work

/// A queue group, mailbox or execution that waits for an event, which makes that event *pending*.
struct Consumer: Hashable, Comparable, Sendable {
    enum Kind: String, Sendable { case group, mailbox, execution }

    let kind: Kind
    /// For a mailbox, the receiver's canonical text.
    let name: Name
    /// The owner that is charged: the creator of a group, the starter of an execution, or the sender of a message. So
    /// a mailbox is one consumer for each sender.
    let owner: Owner

    /// The refusal of the publishers that this consumer holds up.
    func backlog(_ filter: Filter, rule: Int?, exceeding limit: String) -> FullBacklog {
        let remedy =
            switch kind {
            case .group: "have its owner or an operator delete it with DELETE /api/groups/{name}"
            case .mailbox: "have its agent or an operator close it with DELETE /api/bus/mailbox/{agent_id}"
            case .execution: "have its starter or an operator cancel it"
            }
        return FullBacklog(
            filter, rule: rule, sender: kind == .mailbox ? owner : nil,
            "the \(kind.rawValue) \(name.shown) is too far behind: its pending events exceed \(limit); let it "
                + "catch up, \(remedy), or set the topic's retention policy to drop the oldest")
    }

    static func < (a: Self, b: Self) -> Bool { (a.kind.rawValue, a.name, a.owner) < (b.kind.rawValue, b.name, b.owner) }
}

extension Consumer {
    init(group name: String, _ tx: borrowing Transaction) {
        self.init(kind: .group, name: Name(name), owner: Queues.owner(of: name, tx))
    }
}

/// The services that own the consumers, borrowed for one step of retention.
struct Consumers: ~Copyable {
    private var queues: Queues
    private var mailboxes: Mailboxes
    private var workflows: Workflows
    private var awaited = AddressCache<Int>()

    /// Moves the services here while `work` runs, which avoids a lookup for each event.
    static func with<Result>(_ tx: inout Transaction, _ work: (inout Consumers, inout Transaction) -> Result) -> Result?
    {
        try? tx.with(Queues.self) { queues, tx in
            try tx.with(Mailboxes.self) { mailboxes, tx in
                try tx.with(Workflows.self) { workflows, tx in
                    var all = Consumers(
                        queues: exchange(&queues, with: Queues()), mailboxes: exchange(&mailboxes, with: Mailboxes()),
                        workflows: exchange(&workflows, with: Workflows()))
                    let result = work(&all, &tx)
                    swap(&queues, &all.queues)
                    swap(&mailboxes, &all.mailboxes)
                    swap(&workflows, &all.workflows)
                    return result
                }
            }
        }
    }

    /// The consumers that wait for the event at a position, and whether any has ever been due to get it.
    mutating func find(_ position: Int, _ tx: borrowing Transaction) -> (waiting: [Consumer], hasAny: Bool) {
        let mayBeAwaited = tx.retention.classify(position, &awaited) { kind, address in
            kind == .message || queues.table.mayAwait(kind, address)
                || kind == .bus && workflows.waits.mayAwait(topic: address, &workflows.executions, tx)
                ? 1 : 0
        }
        guard mayBeAwaited == 1 else { return ([], false) }
        let found = tx.events.read(at: position, for: .node) { json -> ([Consumer], Bool)? in
            guard let view = EventView(json) else { return nil }
            guard view.kind != .message else {
                let mailbox = Consumer(
                    kind: .mailbox, name: Name(bytes: json.extracting(view.address).array),
                    owner: tx.events.sender(at: position))
                return (mailboxes.awaits(position, for: mailbox.name, tx) ? [mailbox] : [], true)
            }
            let groups = queues.table.groups(of: view, json, at: position, tx).sorted()
            var waiting = groups.filter { queues.table.awaits(position, in: $0, tx) }.map {
                Consumer(kind: .group, name: Name($0), owner: queues.table.owner(of: $0))
            }
            if view.kind == .bus {
                waiting += workflows.waits.executions(awaiting: view, json, at: position, &workflows.executions, tx).map
                {
                    Consumer(kind: .execution, name: $0.id, owner: $0.owner)
                }
            }
            return (waiting, !groups.isEmpty)
        }
        var (waiting, hasAny) = found ?? ([], false)
        // The first consumer's limits apply, and one that drops must not cause a loss that another would prevent.
        if waiting.count > 1, let at = waiting.firstIndex(where: { refusal(of: position, for: $0, tx) != nil }) {
            waiting.swapAt(0, at)
        }
        return (waiting, hasAny)
    }

    /// A quick check for a consumer that `find` has returned for this position. False may also mean unknown.
    mutating func isStillWaiting(_ consumer: Consumer, for position: Int, _ tx: borrowing Transaction) -> Bool {
        switch consumer.kind {
        case .group: queues.table.awaits(position, in: consumer.name.text, tx)
        case .mailbox: mailboxes.awaits(position, for: consumer.name, tx)
        case .execution: false
        }
    }

    /// Whether the consumer may stop waiting for the event at a position merely because the peers' reports arrive.
    func isPresumed(_ consumer: Consumer, for position: Int, _ tx: borrowing Transaction) -> Bool {
        consumer.kind == .mailbox && Mailboxes.mayHaveUnknownReceivers(at: position, for: consumer.name, tx)
    }

    /// The events to refuse because a consumer is behind. Nil if refusing is not possible, so that the backlog can only be limited by
    /// dropping.
    mutating func filterToRefuse(_ overflow: Overflow, _ tx: borrowing Transaction) -> Filter? {
        let (consumer, address) = (overflow.consumer, overflow.address)
        guard overflow.kind != .bus || !tx.retention.isReserved(address.span.bytes) else { return nil }
        if consumer.kind == .group { return queues.table.blockingFilter(of: consumer.name.text) }
        guard consumer.kind != .mailbox || Mailboxes.mayBlock(consumer.name) else { return nil }
        var filter = Filter.everySEMPEvent
        let segments = address.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false)
        (filter.kind, filter.address) = (overflow.kind, AddressPattern(segments.map { .text(Array($0)) }))
        return consumer.kind == .mailbox
            || workflows.waits.mayRefuse(filter, for: consumer.name, &workflows.executions, tx) ? filter : nil
    }

    /// Like `filterToRefuse`, for a consumer that has no space for the event at a position.
    mutating func refusal(
        of position: Int, for consumer: Consumer, _ tx: borrowing Transaction
    ) -> (overflow: Overflow, filter: Filter)? {
        guard let overflow = tx.retention.withAddress(at: position, { Overflow(consumer, kind: $0, address: $1.array) })
        else { return nil }
        return filterToRefuse(overflow, tx).map { (overflow, $0) }
    }

    /// Tells groups that pending events have left the memory.
    mutating func forget(_ losses: Losses, _ tx: inout Transaction) {
        queues.forgetDeleted(in: losses.groups.sorted().map(\.text), &tx)
    }

    /// Whether a consumer could read the event at a position from this node's archive. Reserved topics are excluded, because a full
    /// disk could not stop their publishers.
    func maySpill(_ position: Int, of consumer: Consumer, _ tx: borrowing Transaction) -> Bool {
        tx.retention.archivedThrough != nil && consumer.kind == .group && queues.table.maySpill(consumer.name.text)
            && !queues.table.isDelivering(position, in: consumer.name.text, tx)
            && tx.retention.withAddress(at: position) { $0 != .bus || !tx.retention.isReserved($1) } == true
    }

    func isSpilled(_ position: Int, of consumer: Consumer, _ tx: borrowing Transaction) -> Bool {
        consumer.kind == .group && queues.table.isSpilled(position, in: consumer.name.text, tx)
    }

    mutating func spill(_ group: Consumer, through last: VersionVector, _ tx: inout Transaction) {
        queues.spill(group.name.text, through: last, &tx)
    }

    /// Counts and announces events that a consumer will never get.
    mutating func report(dropped count: Int, for consumer: Consumer, _ tx: inout Transaction) throws(NodeError) {
        var name = consumer.name
        switch consumer.kind {
        case .group: try queues.noteDropped(count, in: name.text, &tx)
        case .mailbox:
            mailboxes.noteDropped(count, for: name, &tx)
            let key = name.bytes
            name = Name(canonical: key.span.bytes) ?? name
        case .execution: break
        }
        try tx.retention.announceDrop(of: count, kind: consumer.kind.rawValue, name: name)
    }
}
