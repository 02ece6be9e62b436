import CRDT
import JSON
import Gossip

/// The sessions at this node and their subscriptions. Sessions with the same subscription share a channel, so that each
/// event is framed once for all of them. An index finds the channels that match an event.
package struct Sessions: Sendable {
    /// The maximum number of filters per session.
    package static let maximumFilters = 64
    /// The maximum number of segments in all patterns of one connection. Each segment takes a node in the filter index.
    private static let maximumSegments = 1_024

    /// How events reach a client.
    package enum Form: UInt8, Sendable {
        /// Messages on `/ws`.
        case webSocket
        /// Server-Sent Events (HTML standard, section 9.2).
        case eventStream
        /// Server-Sent Events in the format of an adapter, fed only by queue groups. The client has no cursors, and
        /// reconnects only after a lost connection.
        case adapterStream
    }

    /// The settings that all sessions of a channel share.
    package struct Subscription: Hashable, Sendable {
        package var filters: Set<Filter>
        package var form = Form.webSocket
        /// Whether each event comes with a cursor to resume from.
        var wantsCursors = false
        /// The agent, if a filter selects chat messages. Agents may read different chats, so they cannot share a
        /// channel.
        package var agent: Name?
        /// The read grants; nil for all events.
        package var grants: Grants?
        /// `Caller.ownNames`, if a filter can match a topic on which only some events have readers.
        var names: [Name] = []

        /// Every SEMP event on `/ws`, as plain SEMP clients expect.
        package static let standard = Subscription(filters: [.everySEMPEvent])
    }

    package struct Session: Sendable {
        package let form: Form
        /// Nil until the client identifies itself.
        package var agent: Name?
        /// The caller on whose behalf its commands run.
        package var caller: Caller
        /// Nil until the first subscription. Until then the session receives every SEMP event and no bus event.
        package var filters: Set<Filter>?
        var wantsCursors = false
        package var channel: ChannelID?
        /// Set while the session replays missed events. It is on no channel meanwhile.
        package var resume: Resume?
    }

    private struct Channel: Sendable {
        let subscription: Subscription
        var listeners = 0
    }

    private var sessions: [SessionID: Session] = [:]
    /// Indexed by number. Channel 0 has the standard subscription and always exists.
    private var channels: [Channel?] = [Channel(subscription: .standard)]
    private var freeChannels: [UInt32] = []
    private var numbers: [Subscription: ChannelID] = [:]
    private var index = FilterIndex<ChannelID>()
    /// The topic patterns of the channels, and of the subscribers that services serve.
    private(set) var topicInterests = TopicInterests.Own()
    private(set) var replaying = ReplayingSubscribers()
    /// Sessions that are replaying missed events.
    package private(set) var resuming: Set<SessionID> = []
    /// The resuming sessions that are ready for more events, in the order in which they are served. The queue may also
    /// hold sessions that have since ended or caught up.
    private(set) var readyToResume = UniqueQueue<SessionID>()
    private var agents: [Name: Set<SessionID>] = [:]
    /// The channels on which each agent receives its chat messages.
    package private(set) var chatChannels: [Name: Set<ChannelID>] = [:]
    /// The number of channels whose events are restricted by grants.
    private(set) var restrictedChannels = 0
    /// The channels whose sessions get cursors, and therefore heartbeats.
    private var cursorChannels: Set<ChannelID> = []

    package var count: Int { sessions.count }
    package func count(of form: Form) -> Int { sessions.values.count { $0.form == form } }
    /// The ids of all sessions, sorted.
    package var ids: [SessionID] { sessions.keys.sorted() }
    /// The number of distinct subscriptions.
    var channelCount: Int { numbers.count + 1 }
    var filterCount: Int { index.count }
    /// Whether no channel can match an event, so that live delivery can be skipped.
    package var isSilent: Bool { index.isEmpty && channels[0]!.listeners == 0 }
    /// The channels whose sessions get cursors, sorted.
    var channelsWithCursors: [ChannelID] { cursorChannels.sorted() }
    /// Whether any session needs periodic cursors.
    var needsHeartbeat: Bool { !cursorChannels.isEmpty || !resuming.isEmpty }

    package subscript(id: SessionID) -> Session? { sessions[id] }
    package func caller(of id: SessionID) -> Caller? { sessions[id]?.caller }

    /// Like `caller(of:)`, for each command. It changes nothing, but only a mutating access to a dictionary does not copy
    /// the whole session.
    mutating func callerInPlace(of id: SessionID) -> Caller? {
        func caller(_ session: inout Session) -> Caller { session.caller }
        guard let at = sessions.index(forKey: id) else { return nil }
        return caller(&sessions.values[at])
    }

    /// Whether any client has identified its agent.
    package var hasAgents: Bool { !agents.isEmpty }
    /// The agents that are connected to this node, sorted.
    package var agentNames: [Name] { agents.keys.sorted() }

    /// An agent's sessions at this node, sorted.
    package func ids(of agent: Name) -> [SessionID] { agents[agent]?.sorted() ?? [] }

    /// The sessions on some channels whose caller satisfies `isWanted`, sorted. It scans all sessions.
    func ids(on channels: Set<ChannelID>, where isWanted: (Caller) -> Bool) -> [SessionID] {
        sessions.filter { $0.value.channel.map(channels.contains) == true && isWanted($0.value.caller) }.keys.sorted()
    }

    package func subscription(of channel: ChannelID) -> Subscription {
        channels[Int(channel.rawValue)]?.subscription ?? .standard
    }

    // These two are called for each event and channel, and avoid a copy of the subscription. The channel must exist.
    @inline(__always) func framing(of channel: ChannelID) -> (form: Form, wantsCursors: Bool) {
        let number = Int(channel.rawValue)
        return (channels[number]!.subscription.form, channels[number]!.subscription.wantsCursors)
    }

    @inline(__always) func grants(of channel: ChannelID) -> Grants? {
        channels[Int(channel.rawValue)]!.subscription.grants
    }

    /// Appends the channels that match an event, sorted. Returns the cost in work units (`Meter` steps).
    @inline(__always)
    package func channels(for event: EventView, _ json: RawSpan, into found: inout [ChannelID]) -> Int {
        if event.kind == .semp, channels[0]!.listeners > 0 { found.append(ChannelID(0)) }
        return index.match(event, json, into: &found)
    }

    /// Checks the channels and indexes against the sessions. With many sessions only the counts are checked, because
    /// a walk after every input would make a run with thousands of clients quadratic.
    func checkInvariants() {
        precondition(
            channels.count == 1 + numbers.count + freeChannels.count,
            "\(channels.count) channels, but \(numbers.count) subscriptions and \(freeChannels.count) free numbers")
        guard sessions.count <= 256 else { return }
        var listeners = [Int](repeating: 0, count: channels.count)
        var resumes = 0
        for session in sessions.values {
            if let channel = session.channel { listeners[Int(channel.rawValue)] += 1 }
            if session.resume != nil { resumes += 1 }
        }
        var used = 0
        for (number, count) in listeners.enumerated() where number == 0 || count > 0 {
            used += 1
            let counted = channels[number]?.listeners ?? -1
            precondition(counted == count, "channel \(number) counts \(counted) listeners, and has \(count)")
        }
        precondition(used == channelCount, "\(channelCount) channels, \(used) of them in use")
        precondition(resumes == resuming.count, "\(resumes) sessions resume, and \(resuming.count) are listed")
    }

    // MARK: - Checking a subscription

    /// Refuses a subscription to chat messages from a client that has not identified its agent.
    static func checkChatSubscription(_ filters: [Filter], _ agent: Name?) throws(NodeError) {
        guard agent == nil, filters.contains(where: { $0.kind == .chat }) else { return }
        throw NodeError(
            .forbidden,
            "chat messages are delivered only to members; identify your agent first, with ?agent=NAME or "
                + "{\"type\":\"identify\",\"agent_id\":\"NAME\"}")
    }

    /// Refuses a cursor from a session that already has subscriptions.
    func checkMayResume(_ id: SessionID) throws(NodeError) {
        guard sessions[id]?.filters?.isEmpty == false else { return }
        throw NodeError(
            .conflict,
            "a cursor applies to the whole connection, which already has subscriptions; give all filters at once as "
                + "\"filters\", unsubscribe first, or use another connection")
    }

    /// The cost of `subscribe` in `Meter` steps. It includes the session's existing filters, which are indexed again.
    func steps(toSubscribe id: SessionID, to wanted: [Filter]) -> Int {
        let filters = (sessions[id]?.filters ?? []).union(wanted)
        return filters.reduce(0) { $0 + 4 * ($1.types?.count ?? 1) * ($1.agents?.count ?? 1) }
    }

    // MARK: - Changing

    /// Adds a session. On `/ws` it receives every SEMP event until it first subscribes.
    package mutating func open(
        _ id: SessionID, _ form: Form, agent: Name?, by caller: Caller, into effects: inout [Effect]
    ) {
        sessions[id] = Session(form: form, agent: nil, caller: caller, filters: form == .webSocket ? nil : [])
        identify(id, agent)
        setChannel(id, into: &effects)
    }

    /// Sets or clears the agent of a session.
    package mutating func identify(_ id: SessionID, _ agent: Name?) {
        if let old = sessions[id]?.agent {
            agents[old]?.remove(id)
            if agents[old]?.isEmpty ?? false { agents[old] = nil }
        }
        sessions[id]?.agent = agent
        if let caller = caller(of: id) { sessions[id]?.caller = caller.acting(as: agent) }
        if let agent { agents[agent, default: []].insert(id) }
    }

    /// Updates a session after its rights have changed.
    mutating func setCaller(_ id: SessionID, _ caller: Caller, into effects: inout [Effect]) {
        sessions[id]?.caller = caller
        setChannel(id, into: &effects)
    }

    package mutating func close(_ id: SessionID, into effects: inout [Effect]) {
        identify(id, nil)
        resuming.remove(id)
        replaying.set([], of: id, countingIn: &topicInterests)
        guard let session = sessions.removeValue(forKey: id) else { return }
        leave(session.channel, into: &effects)
    }

    /// Adds filters to a session. With `resume`, it first replays the events that it missed.
    package mutating func subscribe(
        _ id: SessionID, _ wanted: [Filter], wantsCursors: Bool, resume: Resume?,
        into effects: inout [Effect]
    ) throws(NodeError) {
        let filters = (sessions[id]?.filters ?? []).union(wanted)
        guard filters.count <= Self.maximumFilters else {
            throw NodeError(
                .invalidRequest,
                "more than \(Self.maximumFilters) subscriptions on one connection; use wider patterns")
        }
        guard filters.reduce(0, { $0 + ($1.address?.segments.count ?? 0) }) <= Self.maximumSegments else {
            throw .invalid(
                "the filters of one connection may have at most \(Self.maximumSegments) segments in total; use wider "
                    + "patterns")
        }
        sessions[id]?.filters = filters
        if wantsCursors { sessions[id]?.wantsCursors = true }
        if let resume { setResume(id, resume) }
        setChannel(id, into: &effects)
    }

    /// Removes one filter, or all filters if `filter` is nil.
    package mutating func unsubscribe(
        _ id: SessionID, _ filter: Filter?, into effects: inout [Effect]
    ) {
        var filters = sessions[id]?.filters ?? [.everySEMPEvent]
        if let filter { filters.remove(filter) } else { filters = [] }
        sessions[id]?.filters = filters
        if filters.isEmpty { setResume(id, nil) }
        setChannel(id, into: &effects)
    }

    /// Stores the progress of a replay; nil once the session has caught up.
    mutating func setResume(_ id: SessionID, _ resume: Resume?) {
        guard sessions[id] != nil else { return }
        sessions[id]?.resume = resume
        if resume == nil { resuming.remove(id) } else { resuming.insert(id) }
        if resume?.isWaiting == false { readyToResume.append(id) }
    }

    /// Continues the replay of a session, if it has one, because its earlier output has left this process.
    mutating func drained(_ id: SessionID) {
        guard var resume = sessions[id]?.resume else { return }
        (resume.isWaiting, resume.sentBytes, resume.steps) = (false, 0, 0)
        setResume(id, resume)
    }

    /// Counts bytes that a replaying session was sent apart from its replay.
    mutating func noteSent(bytes: Int, to id: SessionID) { sessions[id]?.resume?.sentBytes += bytes }

    /// Takes all sessions off their channels, and lets them continue with a replay (`FanOut`).
    mutating func leaveChannels(resuming resume: Resume, into effects: inout [Effect]) {
        for id in ids where sessions[id]?.channel != nil {
            setResume(id, resume)
            setChannel(id, into: &effects)
        }
    }

    /// Ends all subscriptions of a client that read too slowly.
    package mutating func overran(_ id: SessionID, into effects: inout [Effect]) {
        sessions[id]?.filters = []
        setResume(id, nil)
        replaying.set([], of: id, countingIn: &topicInterests)
        guard let channel = sessions[id]?.channel else { return }
        sessions[id]?.channel = nil
        leave(channel, into: &effects)
    }

    /// Moves a session to the channel of its subscription.
    package mutating func setChannel(_ id: SessionID, into effects: inout [Effect]) {
        guard let session = sessions[id] else { return }
        let filters = session.filters ?? [.everySEMPEvent]
        replaying.set(session.resume == nil ? [] : filters, of: id, countingIn: &topicInterests)
        let wantsChats = filters.contains { $0.kind == .chat }
        // Each agent has a grant for its own private context namespace. Leave that grant out of the subscription unless
        // a filter can match changes to such namespaces, so that agents with the same role share a channel.
        let wantsPrivate = filters.contains {
            $0.kind == .bus && ($0.address ?? .everything).overlaps(Grants.agentNamespaceTopics)
        }
        // The same holds for the grants that select the events of the agent's own work.
        let wantsWork = filters.contains {
            $0.kind == .bus && EventReaders.topics.contains(where: ($0.address ?? .everything).overlaps)
        }
        let reading = wantsWork ? session.caller.rights.reading : session.caller.rights.reading?.withoutOwnWork
        var subscription = Subscription(
            filters: filters, form: session.form, wantsCursors: session.wantsCursors,
            agent: wantsChats ? session.agent : nil,
            grants: wantsPrivate ? reading : reading?.withoutAgentNamespaces)
        let wantsMixed = filters.contains {
            $0.kind == .bus && EventReaders.mixedPatterns.contains(where: ($0.address ?? .everything).overlaps)
        }
        // Each such caller gets its own channel, because an event sent to one session would overtake the backlog.
        if wantsMixed, let grants = session.caller.grants {
            (subscription.grants, subscription.names) = (grants, session.caller.ownNames)
        }
        let old = session.channel
        let new = session.resume != nil || subscription.filters.isEmpty ? nil : channel(for: subscription)
        guard new != old else { return }
        if let new { channels[Int(new.rawValue)]?.listeners += 1 }
        sessions[id]?.channel = new
        effects.append(.setChannel(id, new))
        leave(old, into: &effects)
    }

    private mutating func channel(for subscription: Subscription) -> ChannelID {
        if subscription.form == .webSocket, !subscription.wantsCursors, subscription.grants == nil,
            subscription.filters.contains(.everySEMPEvent)
        {
            // Further SEMP filters add nothing to one that matches every SEMP event.
            if subscription.filters.allSatisfy({ $0.kind == .semp }) { return ChannelID(0) }
        }
        if let known = numbers[subscription] { return known }
        let number = freeChannels.popLast() ?? UInt32(channels.count)
        if Int(number) == channels.count { channels.append(nil) }
        channels[Int(number)] = Channel(subscription: subscription)
        let id = ChannelID(number)
        numbers[subscription] = id
        for filter in subscription.filters {
            index.insert(filter, id)
            topicInterests.add(filter, times: 1)
        }
        if subscription.wantsCursors { cursorChannels.insert(id) }
        if subscription.grants != nil { restrictedChannels += 1 }
        if let agent = subscription.agent { chatChannels[agent, default: []].insert(id) }
        return id
    }

    private mutating func leave(_ channel: ChannelID?, into effects: inout [Effect]) {
        guard let channel, let left = channels[Int(channel.rawValue)] else { return }
        channels[Int(channel.rawValue)]?.listeners -= 1
        guard left.listeners == 1, channel != ChannelID(0) else { return }
        channels[Int(channel.rawValue)] = nil
        freeChannels.append(channel.rawValue)
        numbers[left.subscription] = nil
        for filter in left.subscription.filters.reversed() {
            index.remove(filter, channel)
            topicInterests.add(filter, times: -1)
        }
        cursorChannels.remove(channel)
        if left.subscription.grants != nil { restrictedChannels -= 1 }
        if let agent = left.subscription.agent {
            chatChannels[agent]?.remove(channel)
            if chatChannels[agent]?.isEmpty ?? false { chatChannels[agent] = nil }
        }
        effects.append(.closeChannel(channel))
    }

    mutating func nextToResume() -> SessionID? { readyToResume.popFirst() }

    /// Counts a subscriber that a service serves itself, or with -1 its end.
    mutating func countSubscriber(to pattern: AddressPattern, times: Int) { topicInterests.add(pattern, times: times) }

    /// The frames that tell the peers how the subscribed topics have changed.
    mutating func takeInterestChanges() -> [[UInt8]] { topicInterests.hasChanges ? topicInterests.takeChanges() : [] }
}
