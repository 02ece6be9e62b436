import JSON
import Transport

/// An HTTP response from a node.
package struct HTTPAnswer: Equatable {
    package var status: Int
    /// The time at which signals were evaluated, in milliseconds since the Unix epoch (`Hypha-Tick`).
    package var tick: UInt64?
    /// The headers `Hypha-Clock`, `Hypha-Clock-Behind` and `Hypha-Clock-Lost`.
    package var clock: String?
    package var behind: String?
    package var lost: String?
    /// The path and query of the next page, if a list continues (`Link`, RFC 8288).
    package var nextPage: String?
    package var body: [UInt8]

    /// Parses a complete response (RFC 9112), whose body is chunked, has a length, or ends with the connection. Returns
    /// nil if it is incomplete. `atEnd` means that no more bytes will arrive.
    package static func parse(_ bytes: [UInt8], atEnd: Bool) throws(Problem) -> HTTPAnswer? {
        switch HTTPResponseHead.read(bytes.span.bytes) {
        case .malformed: throw Problem("it does not speak HTTP")
        case .needMore:
            if atEnd { throw Problem(bytes.isEmpty ? "it closed the connection" : "the answer breaks off") }
            return nil
        case .head(let head):
            guard let body = try body(bytes[head.end...], head, atEnd: atEnd) else { return nil }
            func header(_ name: StaticString) -> String? {
                head.header(name, in: bytes.span.bytes).map { bytes.span.bytes.text($0) }
            }
            return HTTPAnswer(
                status: head.status, tick: header("hypha-tick").flatMap { UInt64($0) }, clock: header("hypha-clock"),
                behind: header("hypha-clock-behind"), lost: header("hypha-clock-lost"),
                nextPage: header("link").map { String($0.dropFirst().prefix { $0 != ">" }) }, body: body)
        }
    }

    private static func body(
        _ bytes: ArraySlice<UInt8>, _ head: HTTPResponseHead, atEnd: Bool
    ) throws(Problem) -> [UInt8]? {
        if let length = head.contentLength {
            if bytes.count >= length { return Array(bytes.prefix(length)) }
            if atEnd { throw Problem("the answer breaks off") }
            return nil
        }
        // Each connection carries one response, so a response without a length ends with the connection.
        guard atEnd else { return nil }
        guard head.isChunked else { return Array(bytes) }
        var (chunks, body) = (ChunkReader(), [UInt8]())
        _ = try? chunks.read(Array(bytes).span.bytes, from: 0, limit: HTTPClient.maximumBytes, into: &body)
        guard chunks.isDone else { throw Problem("the answer breaks off") }
        return body
    }
}

/// Sends requests to a node, with a new connection for each.
package struct HTTPClient {
    package let node: NodeURL
    package var connectMs = 3_000
    /// The timeout for the whole response. It is longer than a node may wait for a causal token.
    package var answerMs = 90_000
    /// Causal tokens for the header `Hypha-Clock`.
    package var clock: String?
    /// The bearer token.
    package var token: String?
    /// The tenant on whose behalf an operator acts; empty for none.
    package var tenant = ""
    /// The agent that the caller acts as; empty for its own.
    package var agent = ""
    package var trust = Login.trust
    /// The size limit of a response.
    package static let maximumBytes = 64 << 20

    package init(_ node: NodeURL, clock: String? = nil, token: String? = nil) {
        (self.node, self.clock, self.token) = (node, clock, token ?? Login.token(for: node))
    }

    /// Sends a request and returns the response, regardless of its status.
    package func ask(_ method: String, _ path: String, body: [UInt8]? = nil) throws(ClientError) -> HTTPAnswer {
        let socket = try ClientSocket(to: node, milliseconds: connectMs, trust: trust)
        var head =
            "\(method) \(path) HTTP/1.1\r\nHost: \(node.target)\r\nAccept: application/json\r\nConnection: close\r\n"
        if let token, !token.isEmpty { head += "Authorization: Bearer \(token)\r\n" }
        if !tenant.isEmpty { head += "Hypha-Tenant: \(tenant)\r\n" }
        if !agent.isEmpty { head += "Hypha-Agent: \(part(agent))\r\n" }
        if let clock, !clock.isEmpty { head += "Hypha-Clock: \(clock)\r\n" }
        if let body { head += "Content-Type: application/json\r\nContent-Length: \(body.count)\r\n" }
        try socket.send(Array("\(head)\r\n".utf8) + (body ?? []), milliseconds: answerMs)
        let deadline = Deadline(milliseconds: answerMs)
        var received: [UInt8] = []
        var needed = 0
        while true {
            let isOpen = try socket.receive(into: &received, deadline: deadline)
            guard received.count <= Self.maximumBytes else {
                throw .notANode(node, reason: "the answer is longer than \(sizeText(Self.maximumBytes))")
            }
            // Parsing again after each piece of a long response would take quadratic time.
            if isOpen, received.count < needed { continue }
            do throws(Problem) {
                if let answer = try HTTPAnswer.parse(received, atEnd: !isOpen) { return answer }
            } catch {
                throw .notANode(node, reason: error.reason)
            }
            needed = Self.expectedBytes(received) ?? 0
        }
    }

    /// Sends a request and parses the response body as JSON; an empty body is null. A status above 299 becomes an error
    /// with the node's message.
    package func json(_ method: String, _ path: String, body: [UInt8]? = nil) throws(ClientError) -> (
        JSONValue, HTTPAnswer
    ) {
        let answer = try ask(method, path, body: body)
        if answer.status == 204 { return (.null, answer) }
        let value: JSONValue
        do throws(JSONValue.Malformed) {
            value = try JSONValue(answer.body)
        } catch {
            guard (200..<300).contains(answer.status) else {
                throw .notANode(node, reason: "\(method) \(path) is answered with HTTP \(answer.status)")
            }
            throw .notANode(node, reason: "\(method) \(path): \(error)")
        }
        guard (200..<300).contains(answer.status) else {
            throw .refused(status: answer.status, message: value["message"]?.string ?? value.plain)
        }
        return (value, answer)
    }

    /// Fetches the pages of a list until it ends, or until `limit` items have arrived. `hasMore` means the latter.
    ///
    /// - Parameter isOldestFirst: Whether later pages have older items, which then go first.
    package func list(
        _ path: String, limit: Int = 1_000_000, isOldestFirst: Bool = false
    ) throws(ClientError) -> (items: [JSONValue], hasMore: Bool) {
        var (items, next) = ([JSONValue](), String?.some(path + (path.contains("?") ? "&" : "?") + "limit=\(limit)"))
        for _ in 0..<Self.maximumPages {
            guard let url = next, items.count < limit else { break }
            let (page, answer) = try json("GET", url)
            items.insert(contentsOf: page.elements ?? [], at: isOldestFirst ? 0 : items.count)
            next = answer.nextPage
        }
        return (Array(isOldestFirst ? items.suffix(limit) : items.prefix(limit)), next != nil || items.count > limit)
    }

    private static let maximumPages = 10_000

    /// The length of the whole response, if its head has a `Content-Length`.
    private static func expectedBytes(_ bytes: [UInt8]) -> Int? {
        guard case .head(let head) = HTTPResponseHead.read(bytes.span.bytes), let length = head.contentLength,
            length <= maximumBytes
        else { return nil }
        return head.end + length
    }
}
