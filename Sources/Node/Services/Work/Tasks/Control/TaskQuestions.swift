import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The questions of agents, and the answers and other input that clients send them.
enum TaskQuestions {
    /// Publishes the event `question`, after the output that came before it.
    static func announce(
        question: JournalEntry, of state: TaskState, by agent: Name, _ outputs: inout Outputs, _ tx: inout Transaction
    )
        throws(NodeError)
    {
        let output = OutputBuffer(
            agent: agent, subject: state.subject, readers: state.readers, document: state.address.document,
            created: state.created,
            incarnation: state.incarnation, token: state.highest?.firstToken ?? .lowest, due: tx.now)
        outputs.flush(state.id, &tx)
        let asked = AskedQuestion(question, restarts: state.record.line.restarts)
        let fields: [(key: String, value: JSONValue)] = [
            ("question", question.input ?? .null), ("step", .name(asked.step)),
            ("question_digest", .string(asked.digest)),
        ]
        try outputs.publish("question", state.id, fields, like: output, &tx)
    }

    /// Appends the question of an `ask` report, which replaces that of an earlier report.
    static func ask(
        _ question: JSONValue, under claim: TaskClaim, in state: TaskState, _ outputs: inout Outputs,
        _ registry: inout TaskRegistry, _ tx: inout Transaction
    )
        throws(NodeError)
    {
        var entry = JournalEntry(reporting: question, in: state.record.line, token: claim.firstToken)
        entry.author = claim.agent
        try JournalDraft.checkRoom(for: entry, after: state.record.line)
        try Steps.reserve(
            [.set(field: TaskField.journal.prefix, value: entry.encoded())], for: state.id,
            &registry.workflows.executions, tx)
        try TaskRegistry.append([Self.endOfReportedQuestion(in: state), entry].compactMap { $0 }, to: state, &tx)
        try announce(question: entry, of: state, by: claim.agent, &outputs, &tx)
    }

    /// Ends a reported question, because its agent has continued. That agent receives its answer as an event and never
    /// collects, so the node records the outcome.
    static func closeReportedQuestion(of state: TaskState, _ tx: inout Transaction) throws(NodeError) {
        if let end = endOfReportedQuestion(in: state) { try TaskRegistry.append([end], to: state, &tx) }
    }

    /// Ends a reported question if it was answered, or its attempt is over. Runs at the coordinator.
    static func settleReportedQuestion(of state: TaskState, _ tx: inout Transaction) {
        guard state.record.journal.hasOpenWaits, !state.status.isFinal,
            let question = state.record.line.reportedQuestion,
            state.record.answer(to: question.name) != nil || state.record.isOrphaned(question)
        else { return }
        do throws(NodeError) { try closeReportedQuestion(of: state, &tx) } catch {
            tx.report(error, while: "closing the question of task \(state.id.shown)")
        }
    }

    private static func endOfReportedQuestion(in state: TaskState) -> JournalEntry? {
        state.record.line.reportedQuestion.map {
            state.record.outcome(ofQuestion: $0) ?? JournalEntry($0.name, .question, .abandoned)
        }
    }

    /// Publishes input for a task's agent, and stores it as the answer to a pending question.
    static func tell(_ input: Input, _ registry: inout TaskRegistry, _ tx: inout Transaction) throws(NodeError)
        -> Response<TaskView>
    {
        // The sender may have seen the question, or answered the one before it, at another node.
        if let wait = Response<TaskView>.catchUp(&tx) { return wait }
        let task = input.action.task
        try registry.check([.start, .use], task, tx)
        let state = try registry.state(of: task, tx)
        let (step, digest) = (input.step, input.questionDigest)
        let question = state.pendingQuestions(at: tx.nowMs).first {
            AskedQuestion($0).matches(step: step, digest: digest)
        }
        try checkMaySendInput(to: state, isAnswer: question != nil || step != nil || digest != nil, registry, tx)
        if let question {
            guard !state.isAmbiguous(step: step, digest: digest, for: AskedQuestion(question)) else {
                throw .questionUnnamed("task \(task.shown)")
            }
        } else if let digest {
            let asked = step.flatMap { state.record.line.operations[$0] }.map(AskedQuestion.init)
            guard asked?.digest == digest else { throw .questionChanged("task \(task.shown)") }
        }
        var fields: [(key: String, value: JSONValue)] = [("task_id", .name(task))]
        if let incarnation = state.incarnation { fields.append(incarnation.eventField) }
        if let step = input.step ?? question?.entry.name { fields.append(("step", .name(step))) }
        let data = JSONValue.object(fields).overwritten(by: try input.content())
        if let step = input.step, question == nil {
            try Self.checkIsRepetition(data, answering: step, state)
            return .ok(registry.view(of: state, tx))
        }
        guard !state.status.isFinal else {
            throw .conflict("task \(task.shown) is \(state.status.rawValue); no agent is working on it")
        }
        if question == nil { try Self.checkHasNoUnseenQuestion(state, tx) }
        let by = try input.action.sender(tx) ?? Name(tx.settings.name)
        if let question { try store(answer: data, to: question.entry, in: state, registry, &tx) }
        let event = try tx.publish(
            topic: TaskFeed.topic(of: task, .input), "answer", source: by, correlation: task, subject: state.subject,
            readers: state.readers, as: .content, data)
        Attachments.add(event, with: data, to: state.address.document, created: state.created, &tx)
        return .ok(try registry.view(of: task, tx))
    }

    /// Refuses input that may be the answer to a question behind a partition, because a function reads no answer from an
    /// event. Storing it for the merge would be unsafe: it could answer a question that its sender has never seen.
    private static func checkHasNoUnseenQuestion(_ state: TaskState, _ tx: borrowing Transaction) throws(NodeError) {
        guard state.record.line.attempt != nil else { return }
        // A member that is cut off counts as alive until the failure detector has noticed.
        let unread = tx.cluster.unreadPeers(before: tx.call.startedAt)
        guard tx.cluster.mayBePartitioned || tx.cluster.isMemberMissing || !unread.isEmpty else { return }
        if let node = state.active?.node, !unread.contains(node) {
            if node == tx.cluster.me || tx.cluster.member(node)?.state == .alive { return }
        }
        throw NodeError(
            .unavailable,
            "task \(state.id.shown) has no pending question here, but may have one at an unreachable node; "
                + "send the input to the node that shows the question, or retry later")
    }

    /// Refuses an answer to a question that is not pending, unless the question has that answer.
    private static func checkIsRepetition(_ answer: JSONValue, answering step: Name, _ state: TaskState)
        throws(NodeError)
    {
        guard let known = state.record.answer(to: step) else {
            throw .conflict(
                "task \(state.id.shown) is not waiting for an answer to \(step.shown); GET /api/approvals lists the "
                    + "pending questions")
        }
        guard known.means(answer) else { throw .conflict("question \(step.shown) already has a different answer") }
    }

    /// Stores an event that was sent to an agent as the answer to its reported question. A client may have published
    /// it directly, or at a node that did not have the question yet.
    static func noteDelivered(
        input event: JSONValue, of task: Name, _ registry: inout TaskRegistry, _ tx: inout Transaction
    ) throws(NodeError) {
        guard event["subject"]?.string == nil || event["data"]?["step"] == nil, let state = try registry.find(task, tx),
            let question = state.pendingQuestions(at: tx.nowMs).first(where: { $0.entry.reportToken != nil }),
            !state.isAmbiguous(
                step: event["data"]?["step"]?.string.map { Name($0) }, digest: nil, for: AskedQuestion(question))
        else { return }
        try store(answer: event["data"] ?? [:], to: question.entry, in: state, registry, &tx)
    }

    private static func store(
        answer: JSONValue, to question: JournalEntry, in state: TaskState, _ registry: borrowing TaskRegistry,
        _ tx: inout Transaction
    )
        throws(NodeError)
    {
        let value = answer.encoded()
        let (answers, weight) = (state.record.answers, Meter.steps(toParse: value.span.bytes))
        func fits(beside keys: some Sequence<Name>) -> Bool {
            keys.reduce(weight) { $0 + (answers[$1]?.weight ?? 0) } <= StoredAnswer.maximumWeight
        }
        let uncollected = state.record.line.answerKeys.values
        guard value.count <= NewMessage.maximumBytes, fits(beside: uncollected) else {
            throw NodeError(
                .tooLarge,
                "an answer may have 1 MiB, and the uncollected ones of a task 8 MiB or 250,000 values; pass it as a blob"
            )
        }
        // Collected answers stay while there is room, in case another line has asked the same.
        if !fits(beside: answers.keys) {
            try Self.delete(answers: Set(answers.keys).subtracting(uncollected), of: state, &tx)
        }
        let key = JournalLine.answerKey(for: question, restarts: state.record.line.restarts)
        try registry.put(.set(field: TaskField.answers[key].name, value: value), in: state, &tx)
    }

    static func delete(answers keys: some Sequence<Name>, of state: TaskState, _ tx: inout Transaction)
        throws(NodeError)
    {
        try delete(fields: keys.sorted().map { TaskField.answers[$0].name }, of: state, &tx)
    }

    /// Input steers an agent, so only the task's owner or a manager may send it.
    static func checkMaySendInput(
        to state: TaskState, isAnswer: Bool, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction
    ) throws(NodeError) {
        let hasExecution = state.holdingExecution != nil
        let isOwn =
            hasExecution
            ? try Steps.callersRole(in: state.id, &registry.workflows.executions, tx) != nil
            : tx.may(.act, .agent, state.terms.createdBy)
        guard isOwn || tx.may(.manage, .task, state.subject) else {
            throw .forbidden(
                "task \(state.id.shown) belongs to \(state.terms.createdBy.shown); to send it input, ask an operator for "
                    + "the grant `manage task \(state.subject.shown)`")
        }
        // A starter needs no access to a step's agent to answer its question. Other input could change approved work.
        if isOwn, !hasExecution || isAnswer { return }
        for agent in state.claimed.map({ [$0.agent] }) ?? state.terms.reservedFor + [state.last].compactMap({ $0 }) {
            try tx.check(.write, .agent, agent)
        }
    }

    static func accept(message: NewMessage, _ registry: inout TaskRegistry, _ tx: inout Transaction) throws -> Response<
        NewMessage.Receipt
    > {
        if let (id, part) = message.recipient.executionAndPart {
            return try StepMessages.accept(message, forStep: part, of: id, &registry.workflows.executions, &tx)
        }
        let state = try registry.state(of: message.recipient, tx)
        try checkMaySendInput(to: state, isAnswer: false, registry, tx)
        return try message.store(in: state.inbox, &tx) { _, _, _ in
            guard state.status.isFinal else { return }
            throw NodeError.conflict(
                "task \(state.id.shown) is \(state.status.rawValue), and receives no more messages")
        }
    }

    struct Input: JSONRecord {
        var action = TaskAction(), text = JSONValue.null, data = JSONValue.null
        var parts: [TaskPart] = [], metadata: JSONValue?, step: Name?, questionDigest: String?

        static let fields: [JSONField<Self>] = [
            .inline(\.action), .field("text", \.text, .json),
            .field("data", \.data, .json, "An alternative to `text`."),
            .field("parts", \.parts, TaskPart.list, "Text, data and files that belong to the input."),
            .ifSet("metadata", \.metadata, .object, "The client's own fields."),
            .ifSet(
                "step", \.step, JournalEntry.nameType, "The question to answer. With it, the request is safe to repeat."
            ),
            .questionDigest(\.questionDigest),
        ]
    }

    /// Skips the fields that a retry has left in a blob. The names are without the `TaskAddress.prefix`.
    static func delete(fields: [String], of state: TaskState, _ tx: inout Transaction) throws(NodeError) {
        let (address, batchSize) = (state.address, 1_000)
        let held = fields.filter { tx.documents.value(of: address.prefix + $0, in: address.document) != nil }
        for start in stride(from: 0, to: held.count, by: batchSize) {
            try TaskRegistry.write(held[start...].prefix(batchSize).map { .unset(field: $0) }, in: state, &tx)
        }
    }
}

extension TaskQuestions.Input {
    /// The fields that the agent receives.
    func content() throws(NodeError) -> JSONValue {
        guard (text == .null) != (data == .null) else {
            throw text == .null
                ? .invalid(field: "text", "required, the input for the agent; or data, any JSON")
                : .invalid(field: "data", "send either text or data")
        }
        return .members([
            data == .null ? "text" : "data": data == .null ? text : data, "parts": parts.isEmpty ? nil : parts.json,
            "metadata": metadata,
        ])
    }
}
