import CRDT
import Gossip
import JSON

/// A service's access to the node while one input is processed.
///
/// A service reads and writes replicated state only through this, and takes time and randomness from it, so the same
/// log gives the same responses at every node. Writes are applied at once and are not rolled back: a handler checks
/// everything before its first write, or uses `staged`. All writes of one request reach the peers together.
///
/// A transaction borrows the engine for the duration of one call. It cannot be copied or created outside this module,
/// so it cannot outlive that call. Code that takes it as `borrowing` can only read, write log lines and traces, and
/// wake waiting requests.
package struct Transaction: ~Copyable {
    let scope: Scope
    /// The request that is being handled.
    package let call: Call

    /// The state that a transaction and its views share.
    struct Scope {
        let enginePointer: UnsafeMutablePointer<Engine>
        let reactionPointer: UnsafeMutablePointer<Reaction>
        unowned(unsafe) let services: ServiceDirectory
    }

    // MARK: - Time, ids and the node

    /// The monotonic clock when the input arrived.
    package var now: Instant { reaction.now }

    /// The cluster's wall clock, in milliseconds since the Unix epoch.
    package var nowMs: UInt64 { engine.kernel.nowMs(reaction) }

    package mutating func newID() -> UUID { engine.kernel.newID() }

    /// A random generator for the choices of one request.
    package mutating func newGenerator() -> SeededRandom { SeededRandom(seed: engine.kernel.rng.next()) }

    package var settings: NodeSettings { _read { yield engine.kernel.settings } }

    /// Limits the work of one request and of one event loop iteration.
    package var meter: Meter { engine.kernel.meter }

    package func log(_ level: LogLevel, _ text: String) { reaction.log(level, text) }

    /// See `Effect.spans`.
    package func export(spans: [UInt8]) { reaction.effects.append(.spans(spans)) }

    /// Logs an error that no client receives, and counts it if it is about an unreadable stored value.
    package func report(_ error: NodeError, while activity: @autoclosure () -> String) {
        engine.kernel.counters.noteIfUnreadable(error)
        reaction.log(.warning, "\(activity()): \(error.message)")
    }

    // MARK: - The caller

    /// The identity whose grants are checked: the client during a request, and `Caller.nobody` otherwise.
    package var caller: Caller { engine.kernel.currentRequest.caller }

    /// The agent that sends the request. `named` is the agent that the body names in `field`, if any.
    ///
    /// - Throws: 400 if no agent is named, and 403 if the caller may not act as the named one.
    package func agent(or named: Name? = nil, _ field: StaticString = "agent_id") throws(NodeError) -> Name {
        guard let agent = try caller.agent(or: named, field) else {
            throw .invalid(field: field, "required, the id of the agent; or send the header Hypha-Agent")
        }
        return agent
    }

    package func may(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: Name) -> Bool {
        engine.kernel.may(verb, kind, name.text)
    }

    /// Throws 401 or 403 if the caller lacks the grant.
    package func check(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: Name) throws(NodeError) {
        try engine.kernel.check(verb, kind, name.text)
    }

    package func check(_ needs: [Need]) throws(NodeError) { try engine.kernel.check(needs) }

    /// Refuses an indirect effect if a `not` grant of the caller matches its target. No positive grant is required.
    /// `name` is nil if the effect applies to all resources of the kind.
    package func checkIsNotDenied(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: Name?) throws(NodeError) {
        try engine.kernel.checkIsNotDenied(verb, kind, name?.text)
    }

    /// Runs work with the rights of another caller, such as the author of a schedule.
    package mutating func acting<Result>(
        as caller: Caller, _ work: (inout Transaction) throws -> Result
    ) throws(NodeError) -> Result {
        let before = exchange(&engine.kernel.currentRequest.caller, with: caller)
        defer { engine.kernel.currentRequest.caller = before }
        do { return try work(&self) } catch { throw NodeError(error) }
    }

    // MARK: - Documents

    /// All documents. A document is a named map of fields, and the last write to a field wins.
    package var documents: DocumentMap { _read { yield engine.kernel.documents } }

    /// Whether a document exists. For a single lookup, this and `value(of:in:_:)` are cheaper than `documents`, which
    /// the compiler copies.
    package func exists(_ kind: DocumentKind, _ key: Name) -> Bool { engine.kernel.exists(kind, key) }

    /// The value of a field; nil if it or its document does not exist.
    package func value(of field: String, in kind: DocumentKind, _ key: Name) -> [UInt8]? {
        engine.kernel.value(of: field, in: kind, key)
    }

    /// The keys of all documents of a kind. The work is proportional to the number of all documents.
    package func keys(of kind: DocumentKind) -> [Name] { engine.kernel.keys(of: kind) }

    /// Writes to a document. All changes get one stamp, which is returned.
    ///
    /// - Throws: 400, 413 or 422 for a write that peers would refuse, and 507 for one that exceeds a quota.
    @discardableResult
    package mutating func put(_ document: String, _ changes: [DocumentMap.Change], for owner: Owner? = nil)
        throws(NodeError) -> HybridTimestamp
    { try engine.put(document, changes, for: owner, &reaction) }

    /// Creates a document, without the fields that an earlier one of this name may have left. It is charged to
    /// `owner`, which is the caller by default.
    @discardableResult
    package mutating func create(
        _ document: String, _ changes: [DocumentMap.Change], for owner: Owner? = nil
    ) throws(NodeError) -> HybridTimestamp { try engine.create(document, changes, for: owner, &reaction) }

    @discardableResult
    package mutating func putOrCreate(
        _ document: String, _ changes: [DocumentMap.Change]
    ) throws(NodeError) -> HybridTimestamp { try engine.putOrCreate(document, changes, &reaction) }

    /// Refuses changes that would make a document grow beyond `limit` bytes. `subject` names it in the error message.
    package func checkSize(
        of document: String, after changes: [DocumentMap.Change], atMost limit: Int, _ subject: String
    ) throws(NodeError) { try PutLimits.checkSize(of: document, after: changes, atMost: limit, subject, engine.kernel) }

    /// The time that the writer's wall clock showed at a stamp, in milliseconds since the Unix epoch.
    package func wallMs(of stamp: HybridTimestamp) -> UInt64 { engine.kernel.wallMs(of: stamp) }

    /// Like `wallMs(of:)`, but if that is in the future because the writer's clock was ahead, the time by this node's clock.
    package func pastWallMs(of stamp: HybridTimestamp) -> UInt64 {
        let (writtenMs, leadMs) = (wallMs(of: stamp), engine.kernel.cluster.log.leads.own.leadMs)
        return writtenMs <= nowMs ? writtenMs : min(writtenMs, stamp.milliseconds - min(stamp.milliseconds, leadMs))
    }

    /// Groups writes outside a request, so that every node applies all of them or none.
    package mutating func atomically<Result>(_ work: (inout Transaction) throws -> Result) throws(NodeError) -> Result {
        engine.kernel.beginRequest()
        defer { engine.kernel.endRequest(&reaction) }
        do { return try work(&self) } catch { throw NodeError(error) }
    }

    /// Holds back the writes of `work`, and commits them only if it returns. Later reads in it see earlier writes.
    ///
    /// - Returns: The result of `work`, and the final stamp for each provisional one that `put` has returned.
    package mutating func staged<Result>(
        _ work: (inout Transaction) throws -> Result
    ) throws(NodeError) -> (result: Result, stamps: [HybridTimestamp: HybridTimestamp]) {
        engine.kernel.beginDryRun()
        engine.kernel.dryRun?.staged = []
        do { return (try work(&self), engine.commitTransaction(&reaction)) } catch {
            engine.kernel.endDryRun()
            throw NodeError(error)
        }
    }

    // MARK: - Events

    /// Publishes a bus event in the node's name. `source` is the agent that caused it. `replies` is the topic on which
    /// this node expects a reply, and `subject` is described at `Report.Subject.field`.
    ///
    /// - Returns: The event's entry; nil while writes are staged.
    @discardableResult package mutating func publish(
        topic: String, _ type: String, source: Name, correlation: Name? = nil, replies: String? = nil,
        id: UUID? = nil, subject: Name? = nil, readers: EventReaders? = nil,
        as purpose: EventPurpose = .notification, _ data: some JSONRepresentable
    ) throws(NodeError) -> EntryName? {
        var json: [UInt8] = []
        json.reserveCapacity(960)
        data.appendJSON(to: &json)
        guard json.first == UInt8(ascii: "{") else {
            throw NodeError(.internalError, "the data of the event \(type) is not an object")
        }
        return try engine.publish(
            topic: topic, type, source: source.text, correlation: correlation?.text, replies: replies, id: id,
            subject: subject?.text, readers: readers, as: purpose, data: json, &reaction)
    }

    /// Publishes an event on the topic `hypha.audit`. `source` defaults to the caller.
    package mutating func audit(_ type: String, by source: String? = nil, _ data: some JSONRepresentable) {
        let source = Name(source ?? caller.subject ?? "operator")
        let data = SecretScrubber.removingCredentials(from: data as? JSONValue ?? data.json)
        do throws(NodeError) { try publish(topic: SystemTopic.audit, type, source: source, data) } catch {
            log(.warning, "cannot publish \(type) by \(source.shown) on the topic hypha.audit: \(error.message)")
        }
    }

    // MARK: - Other services, and waiting requests

    /// Calls `work` with another service. A service can name only those that its module imports, so calls cannot form a
    /// cycle.
    package mutating func with<Other: ~Copyable, Result>(
        _ type: Other.Type, _ work: (inout Other, inout Transaction) throws -> Result
    ) throws(NodeError) -> Result {
        do { return try work(&scope.services[type].service, &self) } catch { throw NodeError(error) }
    }

    /// Reads the state of another service.
    package func reading<Other: ~Copyable, Result>(_ type: Other.Type, _ work: (borrowing Other) -> Result) -> Result {
        work(scope.services[type].service)
    }

    /// Makes the core rerun the requests that wait for this key. Document changes and new events do so automatically.
    package func wake(_ key: WaitKey) { engine.kernel.notifications.wakeups.append(key) }

    // MARK: - Views

    /// Reads events on behalf of a caller.
    package var events: LogReader { _read { yield LogReader(scope: scope) } }

    /// The retention rules, and control over the events in memory.
    package var retention: RetentionView {
        _read { yield RetentionView(scope: scope) }
        _modify {
            var view = RetentionView(scope: scope)
            yield &view
        }
    }

    /// Accepts the events of clients.
    package var posting: EventWriter {
        _read { yield EventWriter(scope: scope) }
        _modify {
            var view = EventWriter(scope: scope)
            yield &view
        }
    }

    /// The members, the coordinators, and frames to peers.
    package var cluster: ClusterState {
        _read { yield ClusterState(scope: scope) }
        _modify {
            var view = ClusterState(scope: scope)
            yield &view
        }
    }

    /// The clients that are connected to `/ws` or to an event stream.
    package var clients: Connections {
        _read { yield Connections(scope: scope) }
        _modify {
            var view = Connections(scope: scope)
            yield &view
        }
    }

    /// The agents and their skills.
    package var agents: AgentDirectory { _read { yield AgentDirectory(scope: scope) } }
}

/// A transaction, or one of its views.
protocol EngineView: ~Copyable {
    var scope: Transaction.Scope { get }
}

extension Transaction: EngineView {}

extension EngineView where Self: ~Copyable {
    @inline(__always) var engine: Engine {
        unsafeAddress { UnsafePointer(scope.enginePointer) }
        nonmutating unsafeMutableAddress { scope.enginePointer }
    }

    @inline(__always) var reaction: Reaction {
        unsafeAddress { UnsafePointer(scope.reactionPointer) }
        nonmutating unsafeMutableAddress { scope.reactionPointer }
    }

    /// Use this instead of `engine.cluster.log`, whose accessor copies the whole cluster if it is reached by a pointer.
    @inline(__always) var logs: ReplicatedLog { engine.kernel.cluster.replication.log }
}

/// A handler on the hot path. It sends its own response and has no access to a service's state.
package typealias DirectHandler =
    @Sendable (RequestParameters, _ body: RawSpan, inout Transaction) throws(NodeError) -> Void

extension Engine {
    /// Runs a handler on the hot path. Unlike `withTransaction` it is not generic, which saves 500 instructions when it
    /// is called from another module. New events are reported to the services only if their kind is in `followed`.
    package mutating func run(
        _ handler: DirectHandler, _ parameters: RequestParameters, _ body: RawSpan, for client: Call.Client,
        _ services: ServiceDirectory, followed: EventKinds, _ reaction: inout Reaction
    ) throws(NodeError) {
        kernel.notifications.followed = followed
        defer { kernel.notifications.followed = .all }
        try withUnsafeMutablePointer(to: &self) { (engine) throws(NodeError) in
            try withUnsafeMutablePointer(to: &reaction) { (reaction) throws(NodeError) in
                // Unlike `withTransaction`, this builds the call in place, which spares a copy.
                var transaction = Transaction(
                    scope: Transaction.Scope(enginePointer: engine, reactionPointer: reaction, services: services),
                    call: Call(client: client, startedAt: reaction.pointee.now))
                try handler(parameters, body, &transaction)
            }
        }
    }

    /// Calls `work` with a transaction that borrows this engine.
    @inline(__always) package mutating func withTransaction<Result, Failure>(
        _ services: ServiceDirectory, call: Call? = nil, _ reaction: inout Reaction,
        _ work: (inout Transaction) throws(Failure) -> Result
    ) throws(Failure) -> Result {
        let call = call ?? Call(client: .none, startedAt: reaction.now)
        return try withUnsafeMutablePointer(to: &self) { (engine) throws(Failure) in
            try withUnsafeMutablePointer(to: &reaction) { (reaction) throws(Failure) in
                var transaction = Transaction(
                    scope: Transaction.Scope(enginePointer: engine, reactionPointer: reaction, services: services),
                    call: call)
                return try work(&transaction)
            }
        }
    }
}
