import CRDT

/// The filters of the sessions that are replaying stored events. Such a session is on no channel, but cannot read live
/// events later, so it is sent them directly.
struct ReplayingSubscribers: Sendable {
    private var filters: [SessionID: Set<Filter>] = [:]
    private var index = FilterIndex<SessionID>()

    var isEmpty: Bool { filters.isEmpty }

    /// Replaces the filters of a session. Pass none when its replay ends.
    mutating func set(_ new: Set<Filter>, of id: SessionID, countingIn interests: inout TopicInterests.Own) {
        let (old, new) = (filters[id] ?? [], new.filter { $0.kind == .bus })
        filters[id] = new.isEmpty ? nil : new
        for filter in old.subtracting(new) {
            index.remove(filter, id)
            interests.add(filter, times: -1)
        }
        for filter in new.subtracting(old) {
            index.insert(filter, id)
            interests.add(filter, times: 1)
        }
    }

    /// The sessions that match an event, sorted, and the cost in `Meter` steps.
    func sessions(for event: EventView, _ json: RawSpan) -> (ids: [SessionID], steps: Int) {
        var ids: [SessionID] = []
        let steps = index.match(event, json, into: &ids)
        return (ids, steps)
    }
}
