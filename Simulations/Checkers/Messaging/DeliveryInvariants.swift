import Engine

/// The safety invariants of event delivery, which are checked at every delivery and under any fault: a subscriber
/// receives no event twice, receives each log in order, and receives causes before their effects.
///
/// Causality is derived from observation, not from the nodes' own metadata. The causes of an event are all events that
/// the observer of the accepting node had received before it.
struct DeliveryInvariants {
    /// Something whose deletion also deletes its events.
    enum Item: Hashable {
        case task(String)
        case key(String, namespace: String)
    }

    /// For each log: the observer of the node that writes it. An observer is a session that subscribes to all events.
    var origins: [UInt64: Session] = [:]
    /// For each log: the number of events that its writer has accepted as new.
    private(set) var taken: [UInt64: Int] = [:]
    /// With limited retention: the number of events that were posted before the last time jump. Nodes have forgotten
    /// their ids, so a second copy of one may be delivered.
    var expiredIDs = 0
    /// The places of the events that `BlobClient` may have erased, purged, or deleted with their item.
    var deletable: Set<Int> = []
    /// The items of each event on `hypha.tasks` and of each event that shows context values, by place.
    private var items: [Int: Set<Item>] = [:]
    /// The items whose deletion a client has requested.
    private var deletedItems: Set<Item> = []
    /// The duplicates that each node has delivered after forgetting an event's id, keyed by the node's observer
    /// session. Each is a stored event of its own, so it has the sessions that have received it.
    private var repeats: [SessionID: [EntryName: Set<SessionID>]] = [:]
    /// The log entries for which the accepting node has already sent a response, so that each is counted once.
    private var answered: Set<EntryName> = []
    /// The place of the event in each delivered entry.
    private(set) var entries: [EntryName: Int] = [:]
    /// The known copies of each event, by place.
    private(set) var copies: [Int: [EntryName]] = [:]

    /// Records the delivery of an event to a session, and returns the violation if there is one. `observer` is the
    /// observer of the same node, and may be the session itself.
    mutating func shown(
        _ observed: ObservedEvent, place: Int, to session: Session, observer: Session, _ writeHistory: WriteHistory
    ) -> Violation? {
        func here() -> String {
            "\(observed.key.text) of log \(observed.replica) at node \(session.node), session \(session.id.rawValue)"
        }
        let name = EntryName(replica: observed.replica, sequence: observed.sequence)
        let isSecondReport = writeHistory[place].body.isEmpty && isBeyondWindow(observed, place: place, for: observer)
        if place < expiredIDs || isSecondReport, observer.place[place] != nil,
            observed.sequence > observer.lastSequence[observed.replica] ?? 0, repeats[observer.id]?[name] == nil
        {
            repeats[observer.id, default: [:]][name] = []
        }
        if let isFirst = repeats[observer.id]?[name]?.insert(session.id).inserted {
            return isFirst ? nil : Violation("no subscriber sees an event twice", "a second copy, \(here())")
        }
        if session.place[place] != nil { return Violation("no subscriber sees an event twice", here()) }
        if let last = session.lastSequence[observed.replica], observed.sequence <= last {
            return Violation(
                "seq rises per replica for each subscriber", "\(observed.sequence) after \(last): \(here())")
        }
        if session === observer, origins[observed.replica] === session, observed.stamp <= session.youngest {
            return Violation("a node's new stamps are higher than all stamps that it has seen", here())
        }
        if !session.wants(place, writeHistory) {
            return Violation(
                "a subscriber receives only matching events",
                "\(writeHistory.scope(of: place)) for \(session.filter ?? "all")")
        }
        if let cause = missingCause(of: observed, place: place, for: session, observer: observer, writeHistory) {
            let origin = origins[observed.replica]
            return Violation(
                "causes come before effects",
                "\(writeHistory[cause].key.text) was missing before \(here()); node \(origin?.node ?? -1) had "
                    + "\(origin?.unordered.contains(cause) == true ? "recovered" : "shown") it before, the observer "
                    + "here \(observer.place[cause] == nil ? "lacks" : "has") it")
        }
        if let entry = entries.updateValue(place, forKey: name), entry != place {
            return Violation(
                "a sequence number always identifies the same entry", "\(writeHistory[entry].key.text) before \(here())"
            )
        }
        session.add(place, observed)
        note(name, of: place)
        return nil
    }

    /// Whether a node's announcement is ten minutes or more from the first one with its id that this observer has seen. Two
    /// sides of a partition may report one conflict that far apart, and those are two stored events.
    private func isBeyondWindow(_ observed: ObservedEvent, place: Int, for observer: Session) -> Bool {
        guard let first = observer.firstStamp[place] else { return false }
        let (ms, firstMs) = (observed.stamp >> 16, first >> 16)
        return max(ms, firstMs) - min(ms, firstMs) >= 600_000
    }

    /// Records a copy of an event.
    mutating func note(_ name: EntryName, of place: Int) {
        if copies[place]?.contains(name) != true { copies[place, default: []].append(name) }
    }

    /// Registers a new log, with the observer (the session that subscribes to all events) of the node that writes it.
    mutating func begins(_ replica: UInt64, observer: Session?) {
        origins[replica] = observer
        taken[replica] = nil
    }

    /// Checks a 201 response to a posted event: the event must be in the node's own log, and be the last one that the
    /// node has delivered from that log. With `isLate`, the response has waited for replicas, so later events may have
    /// been delivered since.
    func taken(_ observed: ObservedEvent, by replica: UInt64, observer: Session, isLate: Bool = false) -> Violation? {
        let shown = observer.lastSequence[replica] ?? 0
        let wasShown = isLate ? observed.sequence <= shown : observed.sequence == shown
        if observed.replica == replica, wasShown { return nil }
        return Violation(
            "a 201 response describes a new event in the node's own log",
            "\(observed.key.text) as \(observed.sequence) of log \(observed.replica) at node \(observer.node)")
    }

    /// Counts an event that a node has accepted into its own log. Returns false if it was counted before, or is in
    /// another log.
    mutating func counts(_ observed: ObservedEvent, by replica: UInt64) -> Bool {
        let name = EntryName(replica: observed.replica, sequence: observed.sequence)
        guard observed.replica == replica, answered.insert(name).inserted else { return false }
        taken[replica, default: 0] += 1
        return true
    }

    /// Returns a cause of this event that `session` should have received and has not.
    private func missingCause(
        of observed: ObservedEvent, place: Int, for session: Session, observer: Session, _ writeHistory: WriteHistory
    ) -> Int? {
        guard let origin = origins[observed.replica], origin !== session,
            let taken = origin.place[place]
        else { return nil }
        guard !session.missesHistory, !origin.unordered.contains(place) else { return nil }
        let from = session.verified[observed.replica] ?? 0
        guard from < taken else { return nil }
        for cause in origin.shown[from..<taken] where session.place[cause] == nil {
            // A session may miss causes that precede its subscription or do not match its filter.
            let before = observer.place[cause].map { $0 < session.openedAfter } ?? false
            if !before, session.wants(cause, writeHistory), !precededObserver(cause, observer, writeHistory),
                !wasDropped(cause, observer), !isOfDeletedItem(cause)
            {
                return cause
            }
        }
        session.verified[observed.replica] = taken
        return nil
    }

    /// Notes an event of a task, or one that shows a value of a context key.
    mutating func noteEvent(at place: Int, of item: Item) {
        items[place, default: []].insert(item)
        if deletedItems.contains(item) { deletable.insert(place) }
    }

    /// An item's events are deleted with it.
    mutating func noteDeletion(of item: Item) {
        deletedItems.insert(item)
        deletable.formUnion(items.filter { $0.value.contains(item) }.keys)
    }

    /// Whether an event may have been deleted with its item, so that a client that reads the log later misses it.
    func isOfDeletedItem(_ place: Int) -> Bool { items[place]?.isDisjoint(with: deletedItems) == false }

    /// Whether the node's observer session cannot have received an event: the node applied it just before a restart,
    /// when the session was already closed, and retention has dropped it since. Or the node has read its deletion first.
    func wasDropped(_ place: Int, _ observer: Session) -> Bool {
        guard observer.place[place] == nil else { return false }
        return deletable.contains(place)
            || copies[place]?.contains { $0.sequence <= observer.readBefore[$0.replica] ?? 0 } ?? false
    }

    /// Whether the node published an event during its start, before any client could subscribe.
    private func precededObserver(_ place: Int, _ observer: Session, _ writeHistory: WriteHistory) -> Bool {
        writeHistory.traits(of: place).isAnnouncement && observer.place[place] == nil
            && copies[place]?.contains { origins[$0.replica] === observer } ?? false
    }
}
