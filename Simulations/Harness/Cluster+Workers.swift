import CRDT
import Engine
import JSON
import NodeCore
import SoormaEvents

/// Workers share events: they come, are given some, and are cut off.
extension Cluster {
    func startWorkers() {
        for worker in crew.workers {
            connectSoon(worker, afterUs: 1_000 + UInt64(worker.roll(1_000_000)))
            agenda.add(.worker(worker.number), at: now + 2_000_000)
        }
        agenda.add(.job, at: now + 1_000_000)
    }

    func stopWorkers() {
        for worker in crew.workers { leave(worker) }
    }

    /// A worker moves on to another node, or stays.
    func step(worker number: Int) {
        guard crowd.isActive, !isPeaceful else { return }
        let worker = crew.workers[number]
        agenda.add(.worker(number), at: now + 500_000 + UInt64(worker.roll(9_000_000)))
        guard worker.roll(3) == 0 else { return }
        // Sometimes all workers of a kind stay away, so that a backlog forms.
        let isBreak = worker.roll(4) == 0
        for other in crew.workers where other === worker || isBreak && other.kind == worker.kind {
            leave(other)
            connectSoon(other, afterUs: isBreak ? 1_000_000 + UInt64(worker.roll(5_000_000)) : 1_000)
        }
    }

    private func leave(_ worker: Worker) {
        guard let session = worker.session else { return }
        trace.line(at: now, "worker \(worker.number) leaves n\(session.node)")
        if let broken = isLeftAlone(worker) { fail(broken.promise, broken.detail) }
        hangUp(session)
        worker.disconnect()
    }

    /// A worker's node is gone, or has sent it away.
    func lostNode(_ worker: Worker) {
        worker.disconnect()
        guard worker.kind != .scripted else { return }
        connectSoon(worker, afterUs: 20_000 + UInt64(worker.roll(300_000)))
    }

    private func connectSoon(_ worker: Worker, afterUs wait: UInt64) {
        guard worker.session == nil, !worker.isConnecting else { return }
        worker.isConnecting = true
        agenda.add(.workerConnects(worker.number), at: now + wait)
    }

    func connect(worker number: Int) {
        let worker = crew.workers[number]
        worker.isConnecting = false
        guard crowd.isActive, worker.session == nil else { return }
        let node = nodes[worker.roll(nodes.count)]
        guard node.takesClients else {
            return connectSoon(worker, afterUs: 100_000 + UInt64(worker.roll(400_000)))
        }
        let isStream = worker.kind == .soorma
        let id = SessionID((isStream ? Session.streams : 0) + UInt64(sessions.count) + 1)
        let session = Session(id: id, node: node.index, life: node.life, filter: nil, worker: worker, openedAfter: 0)
        sessions.append(session)
        node.sessions.append(session)
        worker.connected(session, at: now)
        if isStream {
            let request = Request.get(
                "/v1/events/stream?topics=action-requests&agent_id=digger-\(number)&agent_name=digger")
            return feed(node, .request(RequestID(id.rawValue), request, by: .local))
        }
        feed(node, .sessionOpened(id, by: .local))
        let subscription =
            "{\"type\":\"subscribe\",\"ref\":1,\"group\":\"\(Crew.name)\",\"filter\":\(Crew.jobs.json),"
            + "\"max_attempts\":100,\"ack_deadline_ms\":\(Crew.deadlineMs),\"max_in_flight\":\(Crew.mostHeld)}"
        feed(node, .sessionText(id), Array(subscription.utf8))
    }

    /// A node does not open a stream now.
    func refusedStream(_ id: RequestID, _ status: UInt16) {
        guard let worker = sessions[Session.place(SessionID(id.rawValue))].worker, let session = worker.session else {
            return
        }
        if status != 503, status != 507 { fail("a node opens a stream or says when", "\(status)") }
        hangUp(session)
        lostNode(worker)
    }

    // MARK: Jobs

    /// Somebody has something to do for a worker of either kind.
    func postJob() {
        guard crowd.isActive else { return }
        agenda.add(.job, at: now + 200_000 + UInt64(crew.roll(1_000_000)))
        noteSeparation()
        noteFinishedJobs()
        // A burst at several nodes is more than the consumers take at once.
        for _ in 0..<(crew.roll(20) == 0 ? 3 * Crew.mostHeld : 0) {
            publish(EventKey(&crew.dice), "tasks.build", "started", at: crew.roll(nodes.count))
        }
        let key = EventKey(&crew.dice)
        let home = crew.roll(nodes.count)
        if crew.roll(2) == 0 {
            publish(key, "tasks.build", "started", at: home)
        } else {
            publish(key, "action-requests", "started", about: key, wantsAnswer: true, at: home)
        }
    }

    @discardableResult
    func publish(
        _ key: EventKey, _ topic: String, _ type: String, about request: EventKey? = nil, wantsAnswer: Bool = false,
        by agent: String = "agent-0", at node: Int
    ) -> Int {
        let correlation = request.map { ",\"correlation_id\":\"\($0.text)\"" } ?? ""
        let body =
            "{\"id\":\"\(key.text)\",\"topic\":\"\(topic)\",\"type\":\"\(type)\",\"source\":\"\(agent)\"\(correlation)"
            + (wantsAnswer ? ",\"response_event\":\"done\"" : "") + ",\"data\":{}}"
        let traits = Traits(topic, type, agent == "agent-0" ? 0 : .max)
        let place = ledger.add(Posting(key: key, scope: topic, parents: [], body: Array(body.utf8), traits: traits))
        tally.add(.events)
        trace.line(at: now, "\(agent) publishes \(key.text) at n\(node), about \(request?.text ?? "nothing")")
        begin(.event(place, other: false), agent: 0, at: node, level: .local)
        return place
    }

    /// A worker's node sends it something.
    func given(_ bytes: [UInt8], to worker: Worker, by node: Node) {
        let isStream = worker.session?.id.rawValue ?? 0 > Session.streams
        guard let (type, json) = Message.work(bytes, isStream: isStream) else {
            return fail("consumers get JSON", String(decoding: bytes.prefix(300), as: UTF8.self))
        }
        guard worker.kind != .scripted else { return worker.frames.append(json) }
        switch type {
        case "subscribed", "connected":
            crew.foundings.append((worker.kind, Acknowledgement(node: node.index, history: node.history, at: now)))
        case "event":
            if let broken = noteDelivery(json, at: node) { return fail(broken.promise, broken.detail) }
            take(json["data"], worker)
        case "message": take(json, worker)
        case "acked":
            guard json["unknown"] == .array([]), let place = json["ref"]?.number else { return }
            // The node may have delivered another copy of the id, and not know this one yet.
            guard crew.histories[Int(place)]?.deliveries.contains(where: { $0.process == .init(node) }) == true else {
                return
            }
            crew.histories[Int(place)]?.confirmedBy.insert(.init(node))
        case "heartbeat": worker.heartbeatAt = now
        case "nacked", "drain", "disconnected": break
        default:
            // A node that starts, leaves or has no room says so.
            guard node.state == .leaving || "\(json)".contains("another node") else {
                return fail("a well-behaved consumer gets no error", "\(type): \(json)")
            }
            if let session = worker.session { hangUp(session) }
            lostNode(worker)
        }
    }

    private func take(_ event: JSON?, _ worker: Worker) {
        guard let key = event?["id"]?.text.flatMap(EventKey.init(text:)), let place = ledger.place(of: key),
            worker.kind.interest.wants(ledger.traits(of: place))
        else {
            return fail("consumers get what they share", "\(event.map { "\($0)" } ?? "nothing")")
        }
        tally.add(.handedOut)
        trace.line(at: now, "worker \(worker.number) is given \(key.text)")
        worker.held.removeAll { $0.place == place }
        worker.held.append((place, now))
        if let broken = isHandedOutAgain(place) { return fail(broken.promise, broken.detail) }
        crew.handedOut.insert(place)
        if worker.kind == .soorma {
            if worker.held.count == 1 { handle(worker, place) }
            return
        }
        let mood = isPeaceful ? 9 : worker.roll(10)
        guard mood > 0 else { return }
        finishLater(worker, place, afterUs: 1_000 + worker.roll(200_000), givesBack: mood == 1)
    }

    /// A client of a Soorma agent handles one event after the other.
    private func handle(_ worker: Worker, _ place: Int) {
        let isLong = !isPeaceful && worker.roll(5) == 0
        if worker.roll(2) == 0, let session = worker.session {
            // It tells that it has begun.
            publish(
                EventKey(&worker.dice), "action-results", "started", about: ledger[place].key, by: "digger",
                at: session.node)
        }
        finishLater(worker, place, afterUs: isLong ? 900_000 : 1_000 + worker.roll(200_000), givesBack: false)
    }

    private func finishLater(_ worker: Worker, _ place: Int, afterUs wait: Int, givesBack: Bool) {
        let happening = Happening.worked(worker.number, connection: worker.connections, place, givesBack: givesBack)
        agenda.add(happening, at: now + UInt64(wait))
    }

    /// A worker is done with an event, or gives it back.
    func finish(worker number: Int, connection: Int, _ place: Int, givesBack: Bool) {
        let worker = crew.workers[number]
        guard let session = worker.session, worker.connections == connection else { return }
        let key = ledger[place].key
        if worker.kind == .soorma {
            let answer = publish(
                EventKey(&worker.dice), "action-results", "done", about: key, by: "digger", at: session.node)
            crew.answers[answer] = place
            return
        }
        if !givesBack { crew.done.insert(place) }
        worker.held.removeAll { $0.place == place }
        let answer =
            "{\"type\":\"\(givesBack ? "nack" : "ack")\",\"ref\":\(place),"
            + "\"group\":\"\(Crew.name)\",\"id\":\"\(key.text)\"}"
        feed(nodes[session.node], .sessionText(session.id), Array(answer.utf8))
    }

    /// A node has taken the answer of a client, or not. Clients do not repeat answers: without one, they connect again and
    /// somebody else gets the request.
    func answered(_ request: Int, isTaken: Bool) {
        guard let worker = crew.workers.first(where: { $0.kind == .soorma && $0.held.first?.place == request }) else {
            return
        }
        worker.held.removeFirst()
        if !isTaken {
            leave(worker)
            connectSoon(worker, afterUs: 1_000)
        } else if let next = worker.held.first {
            handle(worker, next.place)
        }
    }
}

extension Message {
    /// What a consumer is told: its type and the rest. On a stream, both stand in a frame of Server-Sent Events.
    static func work(_ bytes: [UInt8], isStream: Bool) -> (type: String, json: JSON)? {
        guard isStream else {
            guard let json = try? JSONReader.parse(bytes), let type = json["type"]?.text else { return nil }
            return (type, json)
        }
        let lines = bytes.split(separator: UInt8(ascii: "\n")).map { String(decoding: $0, as: UTF8.self) }
        guard lines.count == 2, lines[0].hasPrefix("event: "), lines[1].hasPrefix("data: "),
            let json = try? JSONReader.parse(Array(lines[1].dropFirst(6).utf8))
        else { return nil }
        return (String(lines[0].dropFirst(7)), json)
    }
}
