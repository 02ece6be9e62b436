import CRDT
import JSON
import Gossip

/// Who listens, and to what. Sessions that want the same share a channel, so that each event is framed once for all of
/// them, and an index finds the channels that want an event.
package struct Sessions: Sendable {
    /// The most filters of one session.
    package static let maximumFilters = 64
    /// The most segments in all patterns of one connection. Each is a node of the index.
    private static let maximumSegments = 1_024

    /// How events reach a client.
    package enum Form: UInt8, Sendable {
        /// Messages on `/ws`.
        case webSocket
        /// Server-Sent Events (HTML standard, section 9.2).
        case eventStream
        /// Server-Sent Events in the format of an adapter, from queue groups alone. The client knows no cursors, and
        /// reconnects only after a lost connection.
        case adapterStream
    }

    /// What sessions of one channel have in common.
    package struct Subscription: Hashable, Sendable {
        package var filters: Set<Filter>
        package var form = Form.webSocket
        /// Whether each event comes with a cursor to resume from.
        var wantsCursors = false
        /// Whose messages in chats it wants, if it wants any: what one agent may read is another's secret.
        package var agent: Name?
        /// What they may see; nil for all events.
        package var grants: Grants?

        /// Every SEMP event on `/ws`, as plain SEMP clients know it.
        package static let standard = Subscription(filters: [.everySEMPEvent])
    }

    package struct Session: Sendable {
        package let form: Form
        /// Who it is, if it said so.
        package var agent: Name?
        /// For whom its commands are carried out.
        package var caller: Caller
        /// What it subscribed to; nil until it first does: until then it gets every SEMP event, and no bus event.
        package var filters: Set<Filter>?
        var wantsCursors = false
        package var channel: ChannelID?
        /// It is being given what it has missed, and is on no channel.
        package var resume: Resume?
        /// It wants to hear of signals.
        package var signals: SignalWatch?
    }

    private struct Channel: Sendable {
        let subscription: Subscription
        var listeners = 0
    }

    private var sessions: [SessionID: Session] = [:]
    /// By number; channel 0 is for the standard subscription and always there.
    private var channels: [Channel?] = [Channel(subscription: .standard)]
    private var freeChannels: [UInt32] = []
    private var numbers: [Subscription: ChannelID] = [:]
    private var index = FilterIndex<ChannelID>()
    /// Sessions that are being given what they have missed.
    package private(set) var resuming: Set<SessionID> = []
    /// The resuming sessions that can take more events, in the order in which they are served. It may also hold sessions
    /// that have ended or caught up.
    var readyToResume = UniqueQueue<SessionID>()
    /// Sessions that want to hear of signals.
    package private(set) var watchers: Set<SessionID> = []
    private var agents: [Name: Set<SessionID>] = [:]
    /// The channels on which an agent gets the messages of its chats, by the bytes of its name.
    package private(set) var chatChannels: [Name: Set<ChannelID>] = [:]
    /// How many channels show only some events, as their callers may not see all.
    private(set) var restrictedChannels = 0
    /// The channels whose sessions get cursors, so that a quiet stream is told how far it has come.
    private var cursorChannels: Set<ChannelID> = []

    /// How many clients are connected.
    package var count: Int { sessions.count }
    /// How many of them events reach in this form.
    package func count(of form: Form) -> Int { sessions.values.count { $0.form == form } }
    /// Every connected client, in order.
    package var ids: [SessionID] { sessions.keys.sorted() }
    /// How many different subscriptions there are.
    var channelCount: Int { numbers.count + 1 }
    /// How many filters the channels have.
    var filterCount: Int { index.count }
    /// Whether nobody listens to any channel.
    package var isSilent: Bool { index.isEmpty && channels[0]?.listeners == 0 }
    /// Channels whose sessions get cursors, in order.
    var channelsWithCursors: [ChannelID] { cursorChannels.sorted() }
    /// Whether a session is to be told now and then how far it has come.
    var needsHeartbeat: Bool { !cursorChannels.isEmpty || !resuming.isEmpty }

    package subscript(id: SessionID) -> Session? { sessions[id] }

    /// Whether some client has said who it is.
    package var hasAgents: Bool { !agents.isEmpty }
    /// The agents that are connected here, in order.
    package var agentNames: [Name] { agents.keys.sorted() }

    /// The sessions of an agent here, in order.
    package func ids(of agent: Name) -> [SessionID] { agents[agent]?.sorted() ?? [] }

    /// What a channel's sessions have in common.
    package func subscription(of channel: ChannelID) -> Subscription {
        channels[Int(channel.rawValue)]?.subscription ?? .standard
    }

    /// Adds the channels that get an event, in order. Returns the work in steps of the `Meter`.
    package func channels(for event: EventView, _ json: RawSpan, into found: inout [ChannelID]) -> Int {
        if event.kind == .semp, let standard = channels[0], standard.listeners > 0 { found.append(ChannelID(0)) }
        return index.match(event, json, into: &found)
    }

    /// Checks the channels and indexes against the sessions. With many sessions only the counts are checked, because
    /// a walk after every input would make a run with thousands of clients quadratic.
    func checkInvariants() {
        precondition(
            channels.count == 1 + numbers.count + freeChannels.count,
            "\(channels.count) channels, but \(numbers.count) subscriptions and \(freeChannels.count) free numbers")
        guard sessions.count <= 256 else { return }
        var listeners: [Int: Int] = [:]
        var (resumes, watches) = (0, 0)
        for session in sessions.values {
            if let channel = session.channel { listeners[Int(channel.rawValue), default: 0] += 1 }
            if session.resume != nil { resumes += 1 }
            if session.signals != nil { watches += 1 }
        }
        listeners[0] = listeners[0] ?? 0
        precondition(listeners.count == channelCount, "\(channelCount) channels, \(listeners.count) of them in use")
        for (number, count) in listeners {
            let counted = channels[number]?.listeners ?? -1
            precondition(counted == count, "channel \(number) counts \(counted) listeners, and has \(count)")
        }
        precondition(resumes == resuming.count, "\(resumes) sessions resume, and \(resuming.count) are listed")
        precondition(watches == watchers.count, "\(watches) sessions watch signals, and \(watchers.count) are listed")
    }

    // MARK: - Changing

    /// A client connected; on `/ws` it gets every SEMP event until it subscribes.
    package mutating func open(
        _ id: SessionID, _ form: Form, agent: Name?, by caller: Caller, into effects: inout [Effect]
    ) {
        sessions[id] = Session(form: form, agent: nil, caller: caller, filters: form == .webSocket ? nil : [])
        identify(id, agent)
        tune(id, into: &effects)
    }

    /// A client says who it is; nil for nobody.
    package mutating func identify(_ id: SessionID, _ agent: Name?) {
        if let old = sessions[id]?.agent {
            agents[old]?.remove(id)
            if agents[old]?.isEmpty ?? false { agents[old] = nil }
        }
        sessions[id]?.agent = agent
        sessions[id]?.caller.agent = agent
        if let agent { agents[agent, default: []].insert(id) }
    }

    /// What a client may do has changed.
    mutating func setCaller(_ id: SessionID, _ caller: Caller, into effects: inout [Effect]) {
        sessions[id]?.caller = caller
        tune(id, into: &effects)
    }

    /// A client is gone.
    package mutating func close(_ id: SessionID, into effects: inout [Effect]) {
        identify(id, nil)
        resuming.remove(id)
        watchers.remove(id)
        guard let session = sessions.removeValue(forKey: id) else { return }
        leave(session.channel, into: &effects)
    }

    /// A client wants this too, from now on; `resume` gives it what comes before.
    package mutating func subscribe(
        _ id: SessionID, _ wanted: [Filter], wantsCursors: Bool, resume: Resume?,
        into effects: inout [Effect]
    ) throws(NodeError) {
        let filters = (sessions[id]?.filters ?? []).union(wanted)
        guard filters.count <= Self.maximumFilters else {
            throw NodeError(
                status: 400,
                message: "more than \(Self.maximumFilters) subscriptions on one connection; use wider patterns")
        }
        guard filters.reduce(0, { $0 + ($1.address?.segments.count ?? 0) }) <= Self.maximumSegments else {
            throw .invalid(
                "the filters of one connection may have \(Self.maximumSegments) segments; use wider patterns")
        }
        sessions[id]?.filters = filters
        if wantsCursors { sessions[id]?.wantsCursors = true }
        if let resume { setResume(id, resume) }
        tune(id, into: &effects)
    }

    /// A client no longer wants this; nil for nothing at all any more.
    package mutating func unsubscribe(
        _ id: SessionID, _ filter: Filter?, into effects: inout [Effect]
    ) {
        var filters = sessions[id]?.filters ?? [.everySEMPEvent]
        if let filter { filters.remove(filter) } else { filters = [] }
        sessions[id]?.filters = filters
        if filters.isEmpty { setResume(id, nil) }
        tune(id, into: &effects)
    }

    /// How far a session is with what it has missed; nil once it has all of it.
    mutating func setResume(_ id: SessionID, _ resume: Resume?) {
        guard sessions[id] != nil else { return }
        sessions[id]?.resume = resume
        if resume == nil { resuming.remove(id) } else { resuming.insert(id) }
        if resume?.isWaiting == false { readyToResume.append(id) }
    }

    /// Which signals a session wants to hear of; nil for none.
    mutating func setSignals(_ id: SessionID, _ watch: SignalWatch?) {
        guard sessions[id] != nil else { return }
        sessions[id]?.signals = watch
        if watch == nil { watchers.remove(id) } else { watchers.insert(id) }
    }

    /// Removes the watch of a session and returns it. The caller puts it back with `setSignals`.
    mutating func takeSignals(_ id: SessionID) -> SignalWatch? { sessions[id]?.signals.take() }

    /// The client was taken off its channel: it read too slowly.
    package mutating func overran(_ id: SessionID, into effects: inout [Effect]) {
        sessions[id]?.filters = []
        setResume(id, nil)
        setSignals(id, nil)
        guard let channel = sessions[id]?.channel else { return }
        sessions[id]?.channel = nil
        leave(channel, into: &effects)
    }

    /// Puts a session on the channel of those that want the same.
    package mutating func tune(_ id: SessionID, into effects: inout [Effect]) {
        guard let session = sessions[id] else { return }
        let filters = session.filters ?? [.everySEMPEvent]
        let wantsChats = filters.contains { $0.kind == .chat }
        // Agents of one role share a channel unless they subscribe to changes that only some of them may see.
        let wantsPrivate = filters.contains {
            $0.kind == .bus && ($0.address ?? .everything).overlaps(Grants.agentNamespaceTopics)
        }
        let reading = session.caller.rights.reading
        let subscription = Subscription(
            filters: filters, form: session.form, wantsCursors: session.wantsCursors,
            agent: wantsChats ? session.agent : nil,
            grants: wantsPrivate ? reading : reading?.withoutAgentNamespaces)
        let old = session.channel
        let new = session.resume != nil || subscription.filters.isEmpty ? nil : channel(for: subscription)
        guard new != old else { return }
        if let new { channels[Int(new.rawValue)]?.listeners += 1 }
        sessions[id]?.channel = new
        effects.append(.tune(id, new))
        leave(old, into: &effects)
    }

    private mutating func channel(for subscription: Subscription) -> ChannelID {
        if subscription.form == .webSocket, !subscription.wantsCursors, subscription.grants == nil,
            subscription.filters.contains(.everySEMPEvent)
        {
            // A SEMP filter beside one for everything adds nothing.
            if subscription.filters.allSatisfy({ $0.kind == .semp }) { return ChannelID(0) }
        }
        if let known = numbers[subscription] { return known }
        let number = freeChannels.popLast() ?? UInt32(channels.count)
        if Int(number) == channels.count { channels.append(nil) }
        channels[Int(number)] = Channel(subscription: subscription)
        let id = ChannelID(number)
        numbers[subscription] = id
        for filter in subscription.filters { index.insert(filter, id) }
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
        for filter in left.subscription.filters { index.remove(filter, channel) }
        cursorChannels.remove(channel)
        if left.subscription.grants != nil { restrictedChannels -= 1 }
        if let agent = left.subscription.agent {
            chatChannels[agent]?.remove(channel)
            if chatChannels[agent]?.isEmpty ?? false { chatChannels[agent] = nil }
        }
        effects.append(.closeChannel(channel))
    }
}
