import Glibc

/// A parser for the operations that NATS clients send (docs.nats.io, "Client Protocol"). It has no state and performs
/// no I/O.
package enum NATSParser {
    /// The maximum length of a control line, in bytes.
    package static let maximumLine = 4_096
    /// The maximum size of a message including its headers, in bytes.
    package static let maximumPayload = 1 << 20

    /// A client operation. Ranges refer to the input, and omitted arguments are empty ranges.
    package enum Operation: Equatable, Sendable {
        /// The range holds the connection options as JSON.
        case connect(Range<Int>)
        case ping
        case pong
        /// `headers` is empty for `PUB`. For `HPUB` it is the header block, from `NATS/1.0` to the empty line.
        case publish(subject: Range<Int>, reply: Range<Int>, headers: Range<Int>, payload: Range<Int>)
        case subscribe(subject: Range<Int>, queue: Range<Int>, id: Range<Int>)
        /// Ends a subscription after it has received `after` messages in total, or immediately if that is 0.
        case unsubscribe(id: Range<Int>, after: Int)
    }

    package enum Step: Equatable, Sendable {
        /// The operation is incomplete. Call again with the same bytes and more input.
        case needMore
        /// A complete operation. The next one starts at `end`.
        case operation(Operation, end: Int)
        /// The input is invalid, and nothing more can be parsed from this connection.
        case failed(Failure)
    }

    /// The raw values are the error messages that NATS clients expect.
    package enum Failure: String, Error, Sendable {
        case unknown = "Unknown Protocol Operation"
        case parser = "Parser Error"
        case lineTooLong = "Maximum Control Line Exceeded"
        case payloadTooLong = "Maximum Payload Violation"
    }

    /// Parses the operation at offset `start`.
    package static func read(_ bytes: RawSpan, from start: Int) -> Step {
        bytes.withUnsafeBytes { all in
            guard start < all.count, let address = all.baseAddress else { return .needMore }
            let base = address.assumingMemoryBound(to: UInt8.self)
            guard let feed = ByteScan.find(10, base, start, min(all.count, start + maximumLine + 1)) else {
                return all.count - start > maximumLine ? .failed(.lineTooLong) : .needMore
            }
            let lineEnd = feed > start && base[feed - 1] == 13 ? feed - 1 : feed
            do throws(Failure) {
                return try read(base, start..<lineEnd, behind: feed + 1, end: all.count)
            } catch {
                return .failed(error)
            }
        }
    }

    private static func read(
        _ base: ByteScan.Base, _ line: Range<Int>, behind next: Int, end: Int
    ) throws(Failure) -> Step {
        var words: InlineArray<6, Range<Int>> = .init(repeating: 0..<0)
        var count = 0
        var at = line.lowerBound
        while at < line.upperBound, count < 6 {
            while at < line.upperBound, base[at] == 32 || base[at] == 9 { at += 1 }
            let start = at
            while at < line.upperBound, base[at] != 32, base[at] != 9 { at += 1 }
            if at > start {
                words[count] = start..<at
                count += 1
            }
        }
        guard count > 0 else { throw .unknown }
        func isOperation(_ name: StaticString) -> Bool { ByteScan.equalsIgnoringCase(base, words[0], name) }
        func number(_ word: Range<Int>) throws(Failure) -> Int {
            var value = 0
            for at in word {
                guard (48...57).contains(base[at]), value < 1 << 40 else { throw .parser }
                value = value * 10 + Int(base[at] - 48)
            }
            return value
        }
        if isOperation("pub") || isOperation("hpub") {
            let sizes = isOperation("hpub") ? 2 : 1
            guard count == 2 + sizes || count == 3 + sizes else { throw .parser }
            let length = try number(words[count - 1])
            let head = sizes == 2 ? try number(words[count - 2]) : 0
            guard length <= maximumPayload else { throw .payloadTooLong }
            guard head <= length else { throw .parser }
            guard next + length + 2 <= end else { return .needMore }
            guard base[next + length] == 13, base[next + length + 1] == 10 else { throw .parser }
            return .operation(
                .publish(
                    subject: words[1], reply: count == 3 + sizes ? words[2] : 0..<0, headers: next..<next + head,
                    payload: next + head..<next + length), end: next + length + 2)
        }
        if isOperation("ping") { return .operation(.ping, end: next) }
        if isOperation("pong") { return .operation(.pong, end: next) }
        if isOperation("sub") {
            guard count == 3 || count == 4 else { throw .parser }
            let queue = count == 4 ? words[2] : 0..<0
            return .operation(.subscribe(subject: words[1], queue: queue, id: words[count - 1]), end: next)
        }
        if isOperation("unsub") {
            guard count == 2 || count == 3 else { throw .parser }
            return .operation(.unsubscribe(id: words[1], after: count == 3 ? try number(words[2]) : 0), end: next)
        }
        if isOperation("connect") {
            guard count > 1 else { throw .parser }
            return .operation(.connect(words[1].lowerBound..<line.upperBound), end: next)
        }
        throw .unknown
    }
}
