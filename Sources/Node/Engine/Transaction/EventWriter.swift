import CRDT
import JSON

/// Accepts events on behalf of the caller, whose grants are checked.
package struct EventWriter: ~Copyable, EngineView {
    let scope: Transaction.Scope

    // MARK: - Posting

    /// The maximum number of events in one request.
    package static let maximumEvents = EventList.maximumCount

    /// Stores a `traceparent` header, if it is valid, with the events that are accepted from now on. Call it with nil before
    /// the handler returns.
    package func keep(_ header: String?) {
        engine.kernel.currentRequest.traceparent = header.flatMap(TraceContext.normalized)
    }

    /// Lets the events that are accepted from now on be live. Call `endLiveEvents` before the handler returns.
    ///
    /// - Parameter waivingAck: Whether the request's acknowledgement level applies only to its stored events.
    package func beginLiveEvents(waivingAck: Bool) {
        engine.kernel.currentRequest.liveEvents = LiveEventRule(
            ack: waivingAck ? .local : engine.kernel.currentRequest.ackLevel)
    }

    package func endLiveEvents() { engine.kernel.currentRequest.liveEvents = .refused }

    /// Accepts one SEMP or bus event.
    @discardableResult package mutating func accept(_ json: RawSpan) throws(NodeError) -> AcceptedEvent {
        try engine.accept(json, &reaction)
    }

    /// Publishes an event that an adapter has written, also on a live topic. The core has not seen it, so this also checks its references to blobs.
    package mutating func accept(written event: borrowing BusEventText) throws(NodeError) -> AcceptedEvent {
        let text = event.bytes
        let json = text.span.bytes
        try checkReferences(in: json)
        try engine.kernel.checkWritable()
        engine.kernel.currentRequest.liveEvents = .allowed
        defer { endLiveEvents() }
        return try engine.accept(bus: try engine.intake.busDraft(event.fields, json, engine.kernel), json, &reaction)
    }

    /// Accepts one SEMP or bus event.
    ///
    /// - Returns: 201 and the event, or 200 and the event as it was first stored if its id is known.
    package mutating func post(_ json: RawSpan) throws(NodeError) -> (status: UInt16, event: [UInt8]) {
        response(to: try engine.accept(json, &reaction))
    }

    /// Accepts one event of any kind, whose draft was parsed from `json`. The result is that of `post(_:)`.
    package mutating func post(
        _ draft: some EventDraft, _ json: RawSpan
    ) throws(NodeError) -> (status: UInt16, event: [UInt8]) {
        response(to: try engine.accept(draft: draft, json, &reaction))
    }

    private func response(to accepted: AcceptedEvent) -> (status: UInt16, event: [UInt8]) {
        let text = engine.kernel.scratch
        return (accepted.status, accepted.position == nil ? [] : text.span.bytes.array)
    }

    /// Accepts one SEMP or bus event and responds with it.
    package mutating func post(_ json: RawSpan, respondingTo id: RequestID) throws(NodeError) {
        let accepted = try engine.accept(json, &reaction)
        let text = engine.kernel.scratch
        reaction.reply(id, Reply(status: accepted.status)) { $0.append(copying: text.span.bytes) }
    }

    /// Accepts the event that was scanned in a session's message, and sends `published` once the level is reached.
    package mutating func post(
        _ fields: borrowing EventFields, in message: RawSpan, ack level: AckLevel, confirmingTo session: SessionID,
        ref: [UInt8]?
    ) throws(NodeError) {
        let goal = try engine.acks.goal(of: level, &engine.kernel)
        try engine.kernel.checkWritable()
        engine.kernel.currentRequest.liveEvents = LiveEventRule(ack: level)
        defer { endLiveEvents() }
        let accepted = try engine.accept(fields, message, &reaction)
        engine.acks.confirmPublished(
            session, ref: ref, accepted, goal, &engine.sessions, &engine.blobs, &engine.kernel, &reaction)
    }

    /// Stages a SEMP or bus event within `Transaction.staged`. Returns the status that `post` would, and its id.
    package mutating func stage(_ json: RawSpan) throws(NodeError) -> (status: UInt16, id: UUID?) {
        let accepted = try accept(json)
        return (accepted.status, accepted.id)
    }

    // MARK: - Checking

    /// Throws if `post` would, and writes nothing.
    package mutating func check(_ draft: some EventDraft, _ json: RawSpan) throws(NodeError) {
        engine.kernel.beginDryRun()
        defer { engine.kernel.endDryRun() }
        _ = try post(draft, json)
    }

    /// Refuses an event that refers to a blob which this node lacks. The core checks the bodies of requests and commands,
    /// so only events from other protocols need this.
    package func checkReferences(in json: RawSpan) throws(NodeError) {
        if ReferenceScan.mayFind(in: json) {
            try BlobReferences.admit(in: json, now: reaction.now, &engine.quotas, &engine.blobs, &engine.kernel)
        }
    }

    /// Refuses a topic on which the caller may not publish.
    package func checkMayPublish(on topic: String) throws(NodeError) { try engine.kernel.checkMayPublish(on: topic) }

    /// Whether only nodes publish on a topic, given as canonical JSON text.
    package func isReserved(topic: RawSpan) -> Bool { engine.kernel.declarations.isReserved(topic) }

    /// Replaces the schemas against which the `data` of bus events is validated.
    package mutating func enforce(_ rules: [PayloadRule: PayloadSchema]) { engine.intake.enforce(rules) }

    // MARK: - In the node's name

    /// Publishes a dead letter in the node's name. The JSON may be nested more deeply than a client's event.
    package mutating func publish(deadLetter json: RawSpan, id: UUID) throws(NodeError) {
        try engine.kernel.checkWritable()
        let draft = try engine.intake.busDraft(BusFields(json, isStored: true), json, engine.kernel)
        try engine.retained.admitToBacklogs(draft, json, engine.kernel)
        try engine.writeEvent(draft, json, id: id, &reaction)
        engine.kernel.counters.accepted += 1
    }
}
