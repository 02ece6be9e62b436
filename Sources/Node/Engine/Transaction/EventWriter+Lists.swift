import CRDT
import Gossip
import JSON

/// Requests with several events.
extension EventWriter {
    /// Accepts all events of a JSON array or none, and responds with the result of each.
    package mutating func post(array json: RawSpan, respondingTo id: RequestID) throws(NodeError) {
        let results = try accept(array: json)
        reaction.reply(id) { $0 += results }
    }

    /// Accepts or refuses the event on each line, and responds with the result of each.
    package mutating func post(lines text: RawSpan, respondingTo id: RequestID) throws(NodeError) {
        let results = try accept(lines: text)
        reaction.reply(id) { $0 += results }
    }

    /// Accepts a JSON array of events, all of them or none. Returns a JSON array with the result of each.
    private mutating func accept(array bytes: RawSpan) throws(NodeError) -> [UInt8] {
        try engine.kernel.checkWritable()
        let drafts = try EventList.read(bytes, engine.intake, engine.learning, engine.kernel)
        // Do a dry run first if an event could still be refused.
        if !engine.kernel.currentRequest.caller.isOperator || !engine.retained.backlogs.isEmpty || drafts.hasIDs
            || engine.retained.rules.hasLiveTopics
            || drafts.takesSignals && drafts.findsSignals
        {
            engine.kernel.beginDryRun()
            defer { engine.kernel.endDryRun() }
            var tried: [UInt8] = []
            for i in drafts.order.indices {
                do throws(NodeError) {
                    try engine.kernel.meter.require(for: "accepting these events")
                    try accept(i, of: drafts, bytes, into: &tried)
                } catch {
                    throw error.located(at: "[\(i)]")
                }
            }
        }
        if !drafts.semp.isEmpty { try engine.quotas.checkCapacity(engine.learning, engine.kernel) }
        var out = [UInt8(ascii: "[")]
        out.reserveCapacity(drafts.order.count * 64)
        for i in drafts.order.indices { try accept(i, of: drafts, bytes, into: &out) }
        out.append(UInt8(ascii: "]"))
        return out
    }

    /// Accepts one event per line, each independently. Returns a JSON array with the result of each.
    private mutating func accept(lines bytes: RawSpan) throws(NodeError) -> [UInt8] {
        try engine.kernel.checkWritable()
        var out = [UInt8(ascii: "[")]
        var drafts = EventList()
        var (start, count) = (0, 0)
        // Limit the number of lines. Each line gets a result, so a body of tiny invalid lines would otherwise produce a
        // response forty times its size.
        while start < bytes.byteCount, count < 10 * EventList.maximumCount {
            var end = EventList.lineEnd(from: start, bytes)
            defer { start = end + 1 }
            // Accept CRLF line endings.
            if end > start, bytes.unsafeLoad(fromByteOffset: end - 1, as: UInt8.self) == 0x0d { end -= 1 }
            guard end > start else { continue }
            count += 1
            do throws(NodeError) {
                guard count <= EventList.maximumCount else {
                    throw NodeError(
                        .tooLarge,
                        "a request may have at most \(EventList.maximumCount) events; send this one in another "
                            + "request")
                }
                try engine.kernel.meter.require(for: "accepting these events")
                var fields = EventFields()
                try fields.read(bytes.extracting(start..<end))
                try EventList.add(
                    fields, bytes, start..<end, to: &drafts, engine.intake, engine.learning, engine.kernel)
                if drafts.order.last?.isBus == false { try engine.quotas.checkCapacity(engine.learning, engine.kernel) }
                try accept(drafts.order.count - 1, of: drafts, bytes, into: &out)
            } catch {
                if error.status == 401 || error.status == 403 { engine.kernel.currentRequest.partialDenial = error }
                out.append(atMost: 32) { EventList.beginResult(error.status, &$0) }
                error.appendFields(to: &out)
                out.append(UInt8(ascii: "}"))
            }
        }
        out.append(UInt8(ascii: "]"))
        return out
    }

    /// Writes the event at index `number` of the request, and appends its result to `out`.
    private mutating func accept(
        _ number: Int, of drafts: EventList, _ bytes: RawSpan, into out: inout [UInt8]
    ) throws(NodeError) {
        let (isBus, index, range) = drafts.order[number]
        let event = bytes.extracting(range)
        let accepted =
            isBus
            ? try engine.accept(bus: drafts.bus[index], event, &reaction)
            : try engine.accept(listed: drafts.semp[index], event, &reaction)
        guard engine.kernel.dryRun == nil else { return }
        out.append(atMost: 64) { out in
            EventList.beginResult(accepted.status, &out)
            out.append(constant: ",\"id\":\"")
            accepted.id.write(into: &out)
            out.append(constant: "\"}")
        }
    }
}
