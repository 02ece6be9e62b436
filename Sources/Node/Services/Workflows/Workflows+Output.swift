import CRDT
import Engine
import Gossip
import JSON
import Kit
import Tasks

/// What an agent says while it does a task, and what it is told: events on `hypha.tasks.<id>.output` and `hypha.tasks.<id>.input`.
struct TaskOutput: Sendable {
    /// Of one task, there is an event at most so often, in milliseconds.
    static let pauseMs: UInt64 = 200
    /// No more than so much is held back.
    static let maximumBytes = 64 << 10

    let agent: Name
    /// The name that grants know the task by: its id, or the workflow of which it is a step.
    let subject: Name
    var due: Instant
    var pieces: [JSONValue] = []
    var bytes = 0

    /// An empty output that collects the pieces of the next pause.
    func next(after now: Instant) -> TaskOutput {
        TaskOutput(agent: agent, subject: subject, due: now.advanced(milliseconds: Self.pauseMs))
    }

    /// Texts are one text.
    var fields: [(key: String, value: JSONValue)] {
        let texts = pieces.compactMap(\.string)
        return texts.count == pieces.count ? [("text", .string(texts.joined()))] : [("data", .array(pieces))]
    }
}

extension Workflows {
    mutating func say(
        _ remark: Remark, about task: Name, _ execution: Execution?, by agent: Name, _ tx: inout Transaction
    ) throws(NodeError) {
        let output = TaskOutput(agent: agent, subject: execution?.terms.workflow ?? task, due: tx.now)
        switch remark {
        case .output(let piece): try add(piece, to: task, like: output, &tx)
        case .question(let question):
            flush(task, &tx)
            try publish("question", task, [("question", question)], like: output, &tx)
        case .log(let line): try log(line, execution, postedTask: execution == nil ? task : nil, by: agent, &tx)
        }
    }

    private func publish(
        _ type: String, _ task: Name, _ fields: [(key: String, value: JSONValue)], like output: TaskOutput,
        _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.publish(
            topic: Tasks.topic(of: task, .output), type, source: output.agent, correlation: task,
            subject: output.subject,
            JSONValue.object([("task_id", .name(task))] + fields))
    }

    /// The first piece is published at once; those that follow soon are collected.
    private mutating func add(
        _ piece: JSONValue, to task: Name, like empty: TaskOutput, _ tx: inout Transaction
    ) throws(NodeError) {
        var output = outputs[task] ?? empty
        output.pieces.append(piece)
        output.bytes += piece.encoded().count
        if output.due <= tx.now || output.bytes > TaskOutput.maximumBytes {
            try publish("chunk", task, output.fields, like: output, &tx)
            output = empty.next(after: tx.now)
        }
        outputs[task] = output
    }

    /// Publishes what is held back of a task.
    mutating func flush(_ task: Name, _ tx: inout Transaction) {
        guard let output = outputs.removeValue(forKey: task), !output.pieces.isEmpty else { return }
        do throws(NodeError) {
            try publish("chunk", task, output.fields, like: output, &tx)
        } catch {
            tx.log(.warning, "task \(task.shown): its output is not published: \(error.message)")
        }
    }

    /// Publishes what has been held back long enough.
    mutating func flushOutputs(_ tx: inout Transaction) {
        for (task, output) in outputs.filter({ $0.value.due <= tx.now }).sorted(by: { $0.key < $1.key }) {
            flush(task, &tx)
            if !output.pieces.isEmpty { outputs[task] = output.next(after: tx.now) }
        }
    }

    /// Tells agents on `/ws` what others have said to them about their tasks.
    mutating func deliverInputs(_ tx: inout Transaction) {
        for position in exchange(&inputs, with: []) where tx.events.holds(position) {
            // A worker may read all tasks.
            guard let event = tx.events.read(at: position, for: .node, tx.meter.parse) else { continue }
            for (session, tasks) in sent.sorted(by: { $0.key < $1.key }) where tx.clients.sessions[session] != nil {
                for task in tasks.keys.sorted() where event["topic"]?.string == Tasks.topic(of: task, .input) {
                    // Several ids map to one topic, and a posted task may have the id of a step.
                    let isStep = Self.part(task, tx) != nil
                    guard event["subject"]?.string.map({ Name($0) == task && !isStep }) ?? true else { continue }
                    tx.clients.send("input", to: session) { out in
                        out.append(member: "task", canonical: task.canonical)
                        out.append(key: "data")
                        out += event.encoded()
                    }
                    try? Tasks.noteQuestion(nil, of: task, &tx)
                }
            }
        }
    }
}
