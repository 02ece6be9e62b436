import CLISupport
import CRDT
import Engine
import JSON
import NodeCore
import ServiceKit
import Transport

/// Reads and writes the NATS protocol for the node's clients.
///
/// Most operations go to the core (`Subjects`). Requests to the node itself, on subjects such as `$HYPHA.api`, are
/// handled by their `SubjectRoute`.
final class NATSClients {
    private struct Client {
        var name = "nats"
        var identity = Credential.Identity.network
        /// Non-numeric subscription ids, and the numbers that the core uses for them.
        var numbers: [[UInt8]: UInt32] = [:]
        var names: [UInt32: [UInt8]] = [:]
        var nextName = NATSClients.firstOfNames
        /// The subjects with `SubjectRoute.isOnce` on which this client has already published.
        var known: Set<String> = []
        var subjects = SubscribedSubjects()
        /// Whether it has authenticated.
        var isOpen = false
        /// Whether it accepts `INFO` messages after the first one (`protocol: 1`).
        var wantsUpdates = false
        var isVerbose = false
    }

    struct Settings {
        var name = ""
        /// The address that is advertised to clients.
        var address: HostPort?
        /// Whether local clients need a token too. Some clients send theirs only if `INFO` asks for it.
        var requiresToken = false
    }

    /// The size limit of an adapter's response. It is below the frame limit of links between nodes.
    private static let maximumResponseBytes = 8 << 20
    /// The maximum number of commands in one input to the core. The event loop can yield only between inputs.
    private static let commandsPerInput = 64
    /// The owner of this object. The reference is unmanaged because reference counting would cost more than sending a
    /// message.
    private unowned(unsafe) let side: ClientSide
    var settings = Settings()
    /// The NATS client addresses of all nodes, this one first.
    var addresses: [String] = [] { didSet { if addresses != oldValue, !isLameDuck { sendUpdate() } } }
    private var clients: [ConnectionID: Client] = [:]
    private var greetings = 0
    /// Whether the node is about to stop, which nats-server calls lame duck mode.
    private var isLameDuck = false

    init(_ side: ClientSide) { self.side = side }

    // MARK: - Out

    /// The `INFO` message, sent first and again when nodes join or leave or this one is about to stop. If `isSecured`, the client must use TLS and
    /// authenticate.
    func greeting(_ remote: SocketAddress?, isSecured: Bool) -> [UInt8] {
        let isRequired: JSONValue? = isSecured ? .bool(true) : nil
        if remote != nil { greetings += 1 }
        let urls = isLameDuck ? Array(addresses.dropFirst()) : addresses
        // Clients enable features by `version`. `go` is a required field.
        let info = JSONValue.members([
            "server_id": .string(settings.name), "server_name": .string(settings.name), "version": "2.11.0",
            "go": "swift", "hypha": .string(Release.version), "host": .string(settings.address?.host ?? ""),
            "port": .number(Int(settings.address?.port ?? 0)), "proto": .number(1), "headers": .bool(true),
            "max_payload": .number(NATSParser.maximumPayload),
            "client_id": remote == nil ? nil : .number(greetings),
            "client_ip": remote.flatMap { HostPort("\($0)") }.map { .string($0.host) },
            "connect_urls": addresses.count < 2 ? nil : .texts(urls),
            "ldm": isLameDuck ? .bool(true) : nil,
            "auth_required": settings.requiresToken ? .bool(true) : isRequired,
            "tls_required": isRequired,
        ])
        return Array("INFO ".utf8) + info.encoded() + [13, 10]
    }

    /// Notifies the clients that this node is about to stop, and accepts no new ones, so that none moves back here.
    /// `Subjects` delays the node's departure until they have moved.
    ///
    /// This is the last `INFO`, because clients run their lame-duck handler for each one that has `ldm`.
    func beginLameDuck() {
        isLameDuck = true
        side.server.closeLineListeners()
        sendUpdate()
    }

    private func sendUpdate() {
        for (connection, client) in clients where client.wantsUpdates {
            let text = greeting(nil, isSecured: side.server.isSecured(connection))
            side.server.send(connection, .text, text.span.bytes)
        }
    }

    /// Numbers from this one upwards represent non-numeric subscription ids.
    private static let firstOfNames: UInt32 = 1 << 31
    private static let maximumNames = 10_000

    /// The core's number for a subscription. A numeric id is used unchanged.
    private func number(of id: RawSpan, _ connection: ConnectionID) -> UInt32? {
        var value: UInt32 = 0
        for at in 0..<id.byteCount where value < .max {
            let digit = id.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            let isPlain = (48...57).contains(digit) && id.byteCount < 10 && (digit > 48 || at > 0 || id.byteCount == 1)
            value = isPlain ? value * 10 + UInt32(digit - 48) : .max
        }
        guard value == .max else { return value }
        let name = id.array
        if let known = clients[connection]?.numbers[name] { return known }
        guard let client = clients[connection], client.numbers.count < Self.maximumNames else { return nil }
        let number = client.nextName
        clients[connection]?.nextName = number == .max ? Self.firstOfNames : number + 1
        clients[connection]?.numbers[name] = number
        clients[connection]?.names[number] = name
        return number
    }

    /// Sends a client a message for one of its subscriptions, inserting the subscription's id (`Effect.message`).
    func give(_ connection: ConnectionID, _ number: UInt32, _ message: RawSpan) {
        let length = 2 + Int(message.unsafeLoadUnaligned(fromByteOffset: 0, as: UInt16.self))
        let (before, behind) = (message.extracting(2..<length), message.extracting(length..<message.byteCount))
        guard number < Self.firstOfNames else {
            guard let name = clients[connection]?.names[number] else { return }
            return side.server.send(connection, before, name.span.bytes, behind)
        }
        side.server.send(connection, before, Int(number), behind)
    }

    private func refuse(_ connection: ConnectionID, _ why: String) {
        side.server.close(connection, code: 1_008, reason: "-ERR '\(why)'\r\n")
    }

    /// Sends an error, and keeps the connection.
    private func report(_ why: String, to connection: ConnectionID) {
        side.server.send(connection, .text, Array("-ERR '\(why)'\r\n".utf8).span.bytes)
    }

    /// Reports a failed message that has no reply subject. This is the only error after which clients keep their connection.
    func refuse(publishTo subject: String, _ reason: String, _ connection: ConnectionID) {
        guard has(connection) else { return }
        let text = "Permissions Violation for Publish to \"\(subject)\" (\(reason))"
        report(String(decoding: text.utf8.prefix(1_000).map { max($0, 0x20) }, as: UTF8.self), to: connection)
    }

    func overran(_ connection: ConnectionID) { refuse(connection, "Slow Consumer") }

    // MARK: - In

    func has(_ connection: ConnectionID) -> Bool { clients[connection] != nil }

    func closed(_ connection: ConnectionID) {
        side.failures.abandoned(connection)
        guard clients.removeValue(forKey: connection) != nil else { return }
        side.exchanges.end(for: connection)
        side.feed(.subjects(.closed(SessionID(connection.rawValue))), RawSpan())
    }

    /// Parses and handles the complete operations in a client's bytes. Returns the number of bytes consumed.
    func received(_ connection: ConnectionID, _ bytes: RawSpan) -> Int {
        if clients[connection] == nil { clients[connection] = Client() }
        var isOpen = clients[connection]?.isOpen ?? false
        var (used, commands) = (0, [SubjectCommand]())
        // Whether the pending commands store an event, and how many of them are known not to reach this client.
        var (hasStored, withoutEcho) = (false, 0)
        func flush() {
            guard !commands.isEmpty else { return }
            side.feed(.subjects(.commands(SessionID(connection.rawValue), commands)), bytes, from: connection)
            commands.removeAll(keepingCapacity: true)
            (hasStored, withoutEcho) = (false, 0)
        }
        reading: while used < bytes.byteCount, !side.exchanges.isFull(connection), !side.isCongested(connection) {
            switch NATSParser.read(bytes, from: used) {
            case .needMore:
                // A client without `CONNECT` is authenticated before the rest of a long payload is read.
                guard !isOpen, bytes.byteCount - used > NATSParser.maximumLine else { break reading }
                return open(connection, ["verbose": .bool(false)]) ? used : bytes.byteCount
            case .failed(let failure):
                flush()
                refuse(connection, failure.rawValue)
                return bytes.byteCount
            case .operation(let operation, let end):
                used = end
                if case .connect(let options) = operation {
                    flush()
                    guard let options = try? JSONValue(bytes.extracting(options)), case .object = options else {
                        refuse(connection, NATSParser.Failure.parser.rawValue)
                        return bytes.byteCount
                    }
                    guard open(connection, options) else { return bytes.byteCount }
                    isOpen = true
                    continue
                }
                // Clients that need no authentication may omit `CONNECT`.
                if !isOpen {
                    guard open(connection, ["verbose": .bool(false)]) else { return bytes.byteCount }
                    isOpen = true
                }
                if case .publish(let subject, let reply, _, _) = operation,
                    !CombiningMarks.areFew(in: bytes.extracting(subject))
                        || !CombiningMarks.areFew(in: bytes.extracting(reply))
                {
                    flush()
                    report("Invalid Publish Subject", to: connection)
                    continue
                }
                // Refuse a reply subject that the node itself handles. A responder that replied to it would call the
                // node with its own rights.
                if case .publish(_, let reply, _, _) = operation, !reply.isEmpty, route(reply, bytes) != nil {
                    flush()
                    report("Permissions Violation for Publish with Reply of \"\(bytes.text(reply))\"", to: connection)
                    continue
                }
                if case .publish(let subject, let reply, let headers, let payload) = operation,
                    let at = route(subject, bytes)
                {
                    if clients[connection]?.isVerbose == true { commands.append(.acknowledge) }
                    flush()
                    ask(Router.subjectRoutes[at], connection, bytes, subject, reply, headers, payload)
                } else if let command = command(operation, of: connection, bytes) {
                    // Stored events are delivered only after their input has been handled. End the input before a command that would
                    // overtake them. A `PONG` can only overtake messages to this client.
                    switch command {
                    case .publish(_, _, _, _, true): hasStored = true
                    case .ping:
                        if hasStored, mayEcho(commands[withoutEcho...], to: connection, bytes) { flush() }
                        withoutEcho = commands.count
                    default: if hasStored { flush() }
                    }
                    commands.append(command)
                    guard commands.count == Self.commandsPerInput else { continue }
                    flush()
                    if side.loop.isOverdue { break reading }
                }
            }
        }
        flush()
        return used
    }

    /// Whether a client may receive an event that one of its commands stores.
    private func mayEcho(_ commands: ArraySlice<SubjectCommand>, to connection: ConnectionID, _ bytes: RawSpan) -> Bool
    {
        guard let subjects = clients[connection]?.subjects else { return false }
        for case .publish(let subject, _, _, _, true) in commands where subjects.mayMatch(bytes.extracting(subject)) {
            return true
        }
        return false
    }

    private func open(_ connection: ConnectionID, _ options: JSONValue) -> Bool {
        // This client connected just before the listener closed, and has missed the lame-duck notice.
        guard !isLameDuck || clients[connection]?.isOpen == true else {
            side.server.close(connection, code: 1_001, reason: "")
            return false
        }
        var settings = SubjectClient()
        settings.wantsUpdates = options["protocol"]?.wholeNumber == 1
        if let name = options["name"]?.string, !name.isEmpty { settings.name = String(name.prefix(256)) }
        settings.hasEcho = options["echo"] != .bool(false)
        settings.isVerbose = options["verbose"] != .bool(false)
        settings.wantsHeaders = options["headers"] == .bool(true)
        settings.wantsNoResponders = settings.wantsHeaders && options["no_responders"] == .bool(true)
        let token = ["auth_token", "pass", "jwt"].lazy.compactMap { options[$0]?.string }.first { !$0.isEmpty }
        switch try? side.authenticatedIdentity(connection, token: token) {
        // Refuse a tenant's credential too. NATS input always goes to the node's own core, which a tenant's client must
        // never reach.
        case nil, .tenant?:
            refuse(connection, "Authorization Violation")
            return false
        case let identity?:
            side.assign(connection, to: identity)
            guard !side.server.isSpare(connection) else {
                refuse(connection, "maximum connections exceeded")
                return false
            }
            clients[connection]?.identity = identity
            if let name = settings.name { clients[connection]?.name = name }
            clients[connection]?.isOpen = true
            clients[connection]?.isVerbose = settings.isVerbose
            clients[connection]?.wantsUpdates = settings.wantsUpdates
            side.feed(.subjects(.opened(SessionID(connection.rawValue), settings, identity: identity)), RawSpan())
            return true
        }
    }

    private func command(
        _ operation: NATSParser.Operation, of connection: ConnectionID, _ bytes: RawSpan
    ) -> SubjectCommand? {
        switch operation {
        case .connect, .pong: return nil
        case .ping: return .ping
        case .publish(let subject, let reply, let headers, let payload):
            // A publish is an event, unless it has a reply subject, or its subject starts with `_` or `$`.
            let first = bytes.unsafeLoad(fromByteOffset: subject.lowerBound, as: UInt8.self)
            let isStored =
                reply.isEmpty && first != UInt8(ascii: "_") && first != UInt8(ascii: "$")
            return .publish(subject: subject, reply: reply, headers: headers, payload: payload, isStored: isStored)
        case .subscribe(let subject, let queue, let id):
            guard let number = number(of: bytes.extracting(id), connection) else {
                report("maximum subscriptions exceeded", to: connection)
                return nil
            }
            clients[connection]?.subjects.insert(bytes.extracting(subject).array, as: number)
            return .subscribe(number: number, subject: subject, queue: queue)
        case .unsubscribe(let id, let after):
            guard let number = number(of: bytes.extracting(id), connection) else { return nil }
            if after == 0 {
                clients[connection]?.subjects.remove(number)
            } else {
                clients[connection]?.subjects.removeLater(number)
            }
            // Forget the id only if the subscription ends now. With `after`, it still receives messages up to that
            // count.
            if after == 0, let name = clients[connection]?.names.removeValue(forKey: number) {
                clients[connection]?.numbers[name] = nil
            }
            return .unsubscribe(number: number, after: after)
        }
    }

    // MARK: - Requests to the node

    private static let prefixes = Router.subjectRoutes.map(\.prefix)

    /// The index of a subject's route; nil for subjects that the node does not handle.
    private func route(_ subject: Range<Int>, _ bytes: RawSpan) -> Int? {
        let first = bytes.unsafeLoad(fromByteOffset: subject.lowerBound, as: UInt8.self)
        guard first == UInt8(ascii: "$") || first == UInt8(ascii: "a") else { return nil }
        let name = bytes.extracting(subject)
        return Self.prefixes.firstIndex { name.byteCount >= $0.count && name.extracting(0..<$0.count).isEqual(to: $0) }
    }

    private func ask(
        _ route: SubjectRoute, _ connection: ConnectionID, _ bytes: RawSpan, _ subject: Range<Int>, _ reply: Range<Int>,
        _ headers: Range<Int>, _ payload: Range<Int>
    ) {
        guard let client = clients[connection] else { return }
        let name = bytes.text(subject)
        if route.isPassedOn {
            let command = SubjectCommand.publish(
                subject: subject, reply: reply, headers: headers, payload: payload, isStored: false)
            side.feed(.subjects(.pass(SessionID(connection.rawValue), command)), bytes)
        }
        if route.isOnce,
            client.known.count >= Self.maximumNames || clients[connection]?.known.insert(name).inserted != true
        {
            return
        }
        let call = SubjectCall(
            subject: name, reply: bytes.text(reply), headers: bytes.extracting(headers).array,
            payload: bytes.extracting(payload).array, name: client.name,
            isAuthenticated: !client.identity.isAnonymous)
        side.exchanges.begin(
            route.begin(call), for: connection, client.identity, call: call, bytes: headers.count + payload.count)
    }

    /// Sends an adapter's message to the client that the adapter works for.
    func respond(_ message: ExchangeStep.Publication, to connection: ConnectionID) {
        var message = message
        guard !message.subject.isEmpty,
            [message.subject, message.reply].allSatisfy({
                $0.utf8.count <= NATSParser.maximumLine && $0.utf8.allSatisfy { $0 > 0x20 }
            })
        else { return }
        if message.payload.count > Self.maximumResponseBytes {
            let text =
                "the response has \(message.payload.count) bytes, too many for one message; request fewer items with "
                + "limit="
            message.payload = JSONValue.members(["status": .number(413), "body": NodeError(.tooLarge, text).json])
                .encoded()
        }
        var (bytes, ranges) = ([UInt8](), [Range<Int>]())
        for part in [message.subject, message.reply].map({ Array($0.utf8) }) + [message.headers] {
            ranges.append(bytes.count..<bytes.count + part.count)
            bytes += part
        }
        let payload = bytes.count..<bytes.count + message.payload.count
        bytes += message.payload
        let command = SubjectCommand.publish(
            subject: ranges[0], reply: ranges[1], headers: ranges[2], payload: payload, isStored: false)
        side.feed(.subjects(.respond(SessionID(connection.rawValue), command)), bytes.span.bytes)
    }
}
