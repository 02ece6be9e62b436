import JSON

extension EventWriter {
    /// The most events of one request.
    package static let maximumEvents = Engine.maximumListedEvents

    /// Accepts all events of a JSON array or none, and responds with the result of each.
    package mutating func post(array json: RawSpan, respondingTo id: RequestID) throws(NodeError) {
        let results = try engine.postList(json, &reaction)
        reaction.reply(id) { $0 += results }
    }

    /// Accepts or refuses the event on each line, and responds with the result of each.
    package mutating func post(lines text: RawSpan, respondingTo id: RequestID) throws(NodeError) {
        let results = try engine.postLines(text, &reaction)
        reaction.reply(id) { $0 += results }
    }

    /// Accepts one event from a session, and sends `published` once the level is reached.
    package mutating func post(
        _ json: RawSpan, ack level: AckLevel, confirmingTo session: SessionID, ref: [UInt8]?
    ) throws(NodeError) {
        let goal = try engine.goal(of: level)
        let (_, body) = try engine.postEvent(json, &reaction)
        guard let id = EventView(reaction.bytes.span.bytes.extracting(body))?.id else { return }
        engine.confirmPublished(session, ref: ref, id, goal, &reaction)
    }

    /// Publishes a dead letter in the node's name.
    package mutating func publish(deadLetter json: RawSpan, id: UUID) throws(NodeError) {
        try engine.publish(deadLetter: json, id: id, &reaction)
    }
}
