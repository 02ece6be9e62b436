import CRDT
import Engine
import Gossip
import JSON

/// Events that no consumer has acknowledged in all attempts.
extension Queues {
    /// Publishes a dead letter for an event, and settles the event. A dead letter itself gets none.
    mutating func deadLetter(
        _ key: EntryKey, at position: Int, _ attempt: UInt32, of name: String, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) {
        guard let options = groups[name]?.options, engine.position(of: key) != nil,
            let id = engine.index.id(at: position)
        else { return decide(name, .void(key), &engine, &reaction) }
        let topic = JSONText.canonical(options.deadLetterTopic)
        let isDeadLetter = engine.readEvent(at: position, for: .node) { json in
            EventView(json).map { $0.kind == .bus && json.extracting($0.address).isEqual(to: topic) }
        }
        if isDeadLetter == false {
            let attempts = Int(attempt % GroupDecider.takeoverStep)
            let letter = Self.letter(name, options, id, attempts, event: Self.event(at: position, engine))
            do throws(NodeError) {
                _ = try engine.postEvent(letter.span.bytes, &reaction)
            } catch {
                // On a conflict, another node has published it, with another number of attempts.
                guard error.status == 409 else {
                    reaction.log(.warning, "group \(name): a dead letter is not written (\(error.message))")
                    let later = GroupMessage.nack(key, attempt: 0, delayMs: 1_000)
                    return decide(name, .received(later, from: view.me), &engine, &reaction)
                }
            }
        }
        groups[name]?.decider.counters.deadLettered += 1
        decide(name, .void(key), &engine, &reaction)
    }

    /// The dead letter has the same id at every node, so two nodes that publish it publish one event.
    private static func letter(
        _ name: String, _ options: GroupOptions, _ id: UUID, _ attempts: Int, event: JSONValue
    ) -> [UInt8] {
        let seed = Array("\(name)\0\(id.text)".utf8)
        let letterID = UUID(computed: XXH64.hash(seed.span.bytes), XXH64.hash(seed.span.bytes, seed: 1))
        return JSONValue.object([
            ("id", .string(letterID.text)), ("topic", .string(options.deadLetterTopic)),
            ("type", .string("dead_letter")),
            ("source", .string("hypha")), ("correlation_id", .string(id.text)),
            (
                "data",
                .object([
                    ("group", .string(name)), ("attempts", .number(attempts)),
                    ("reason", .string("no consumer acknowledged it in \(options.maxAttempts) attempts")),
                    ("event", event),
                ])
            ),
        ]).encoded()
    }

    /// The event that a dead letter holds; null if it does not fit.
    private static func event(at position: Int, _ engine: borrowing Engine) -> JSONValue {
        guard Int(engine.cluster.log.record(at: position).length) + 8_192 <= LogEntry.maximumBodyBytes else {
            return .null
        }
        return engine.readEvent(at: position, for: .node, engine.meter.parse) ?? .null
    }
}
