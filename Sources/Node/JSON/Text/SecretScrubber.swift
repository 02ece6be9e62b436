/// Removes secrets from log lines, error messages and audit events (docs/reference/access.md, "Secrets in logs and errors").
///
/// It recognizes a secret by its form, such as a known prefix, or by the name before it, such as `password`. In doubt
/// it removes too much. All patterns are ASCII, so it compares bytes, and visits each a constant number of times.
package enum SecretScrubber {
    package static let mark = "[removed]"

    package static func clean(_ text: String) -> String {
        var text = text
        return text.withUTF8 { bytes in
            var scanner = SecretScanner(bytes: bytes)
            return scanner.cleaned()
        } ?? text
    }

    /// Cleans all strings and keys, and removes the strings in a field whose name announces a secret.
    package static func clean(_ value: JSONValue) -> JSONValue {
        switch value {
        case .string(let text): return .string(clean(text))
        case .array(let elements):
            // A list of arguments, or a pair of a header's name and value.
            let names = [nil] + elements.map { $0.string.flatMap { $0.utf8.contains(0x20) ? nil : $0 } }
            return .array(zip(names, elements).map { $0.map(isLabel) == true ? hidden($1) : clean($1) })
        case .object(let members):
            var fields: [(key: String, value: JSONValue)] = []
            for (key, value) in members {
                let isSecret = isLabel(key)
                let name = clean(key)
                // The number keeps the cleaned keys distinct.
                fields.append(
                    (name.isSame(as: key) ? key : "\(name) \(fields.count)", isSecret ? hidden(value) : clean(value)))
            }
            return .object(fields)
        default: return value
        }
    }

    /// Removes only tokens, cluster keys, tickets and JSON Web Tokens from all strings and keys. Names stay, even if they
    /// look like an email address or follow a word such as `token`.
    package static func removingCredentials(from value: JSONValue) -> JSONValue {
        switch value {
        case .string(let text): return .string(removingCredentials(fromText: text))
        case .array(let elements): return .array(elements.map { removingCredentials(from: $0) })
        case .object(let members):
            var fields: [(key: String, value: JSONValue)] = []
            for (key, value) in members {
                let name = removingCredentials(fromText: key)
                fields.append(
                    (name.isSame(as: key) ? key : "\(name) \(fields.count)", removingCredentials(from: value)))
            }
            return .object(fields)
        default: return value
        }
    }

    private static func removingCredentials(fromText text: String) -> String {
        var text = text
        return text.withUTF8 { bytes in
            var scanner = SecretScanner(bytes: bytes)
            return scanner.withoutCredentials()
        } ?? text
    }

    private static func isLabel(_ name: String) -> Bool {
        var name = name
        return name.withUTF8 { SecretScanner(bytes: $0).label(0..<$0.count) != nil }
    }

    private static func hidden(_ value: JSONValue) -> JSONValue {
        switch value {
        case .string: .string(mark)
        case .array(let elements): .array(elements.map(hidden))
        default: clean(value)
        }
    }
}

/// One pass over a text, word by word.
private struct SecretScanner {
    /// A word that announces a secret.
    enum Label {
        /// `token` is common in sentences, so an ordinary word after it stays.
        case token
        case other
    }

    /// Hypha's tokens and keys, and the start of a JSON object in base64, as in JSON Web Tokens and tickets. These count
    /// anywhere in a word.
    private static let ownPrefixes = Patterns("hyt_ hyo_ hyk1_ eyJ", by: \.first)
    private static let minimumCredentialBytes = 32
    /// These count only after a boundary, because `task-…` also contains `sk-`.
    private static let vendorPrefixes = Patterns(
        "sk- pk- sk_ rk_ gsk_ xai- pplx- nvapi- csk- r8_ hf_ ghp_ gho_ ghs_ ghu_ ghr_ github_pat_ glpat- xoxb- xoxp- "
            + "xoxa- xapp- whsec_ AKIA ASIA AIza ya29.", by: \.first)
    private static let labels = Patterns(
        "password passwd passphrase secret apikey api_key api-key authorization bearer credential private_key "
            + "private-key privatekey access_key access-key accesskey secret_key secret-key secretkey hypha_key "
            + "admin-key cookie", by: \.last)
    private static let token = Array("token".utf8), basic = Array("basic".utf8), scheme = Array("://".utf8)
    private static let variableEnds: [[UInt8]] = ["_KEY", "_PASS", "_PWD"].map { Array($0.utf8) }
    private static let keyParameters: [[UInt8]] = ["?key=", "&key="].map { Array($0.utf8) }
    private static let keyStart = Array("PRIVATE KEY-----".utf8), keyEnd = Array("-----END".utf8)
    private static let mark = Array(SecretScrubber.mark.utf8)

    private static let letters = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
    private static let alphanumeric = ByteSet(letters + "0123456789")
    private static let word = ByteSet(letters + "0123456789_-.@+/~", and: 0x80...0xff)
    private static let prose = ByteSet(letters + ".:`")
    private static let separators = ByteSet(" \t:=\"'\\")
    private static let quotes = ByteSet("\"'`")
    private static let punctuation = ByteSet(" \t\r\n:=>,[]()\\")
    /// The most bytes between a label and the opening quote of its value.
    private static let maximumGap = 48
    /// The most bytes of a URL's password that follow a slash in it.
    private static let maximumPasswordRest = 128
    private static let valueEnds = ByteSet("\"'\\,;&)]}", and: 0...0x20)
    private static let authorityEnds = ByteSet("/\"'", and: 0...0x20)

    let bytes: UnsafeBufferPointer<UInt8>
    private var out: [UInt8] = []
    /// The end of the last secret. `out` has the cleaned text up to here.
    private var done = 0

    init(bytes: UnsafeBufferPointer<UInt8>) { self.bytes = bytes }

    /// Nil if the text has no secret.
    mutating func cleaned() -> String? {
        var at = 0
        while at < bytes.count {
            let start = end(from: at) { !Self.word[$0] }
            let word = start..<end(from: start) { Self.word[$0] }
            if let secret = secret(in: word) { remove(secret) }
            if let secret = value(after: word) ?? userInfo(after: word) ?? privateKey(at: word) { remove(secret) }
            at = max(word.upperBound, done)
        }
        return result
    }

    /// Nil if the text has no credential of a cluster.
    mutating func withoutCredentials() -> String? {
        var at = 0
        while at < bytes.count {
            let start = end(from: at) { !Self.word[$0] }
            at = end(from: start) { Self.word[$0] }
            if let secret = credential(in: start..<at) { remove(secret) }
        }
        return result
    }

    private var result: String? { out.isEmpty ? nil : String(decoding: out + bytes[done...], as: UTF8.self) }

    private mutating func remove(_ secret: Range<Int>) {
        guard !secret.isEmpty else { return }
        out += bytes[done..<secret.lowerBound]
        out += Self.mark
        done = secret.upperBound
    }

    // MARK: - Secrets that have a form

    /// An email address, or the rest of a word from a known prefix on.
    private func secret(in word: Range<Int>) -> Range<Int>? {
        var sign: Int?
        for at in word {
            if bytes[at] == UInt8(ascii: "@"), at > word.lowerBound { sign = sign ?? at }
            if let sign, bytes[at] == UInt8(ascii: "."), at > sign + 1, at + 1 < word.upperBound { return word }
            func begins(_ prefixes: Patterns) -> Bool {
                prefixes[bytes[at]].contains { at + $0.count + 8 <= word.upperBound && has($0, at: at) }
            }
            if at + 8 < word.upperBound, begins(Self.ownPrefixes) || isBoundary(at) && begins(Self.vendorPrefixes) {
                return at..<word.upperBound
            }
        }
        return nil
    }

    /// The rest of a word from one of `ownPrefixes` on, if it is long enough for a credential.
    private func credential(in word: Range<Int>) -> Range<Int>? {
        for at in word.dropLast(Self.minimumCredentialBytes - 1) {
            guard Self.ownPrefixes[bytes[at]].contains(where: { has($0, at: at) }) else { continue }
            // A name such as `surveyJournal` also contains `eyJ`.
            if bytes[at] != UInt8(ascii: "e") || isBoundary(at) { return at..<word.upperBound }
        }
        return nil
    }

    /// Whether the byte before is no letter or digit, or ends an escape: `\n`, `%20`, or a terminal's colour `…1m`.
    private func isBoundary(_ at: Int) -> Bool {
        func before(_ count: Int) -> UInt8 { at >= count ? bytes[at - count] : 0 }
        return !Self.alphanumeric[before(1)] || before(2) == UInt8(ascii: "\\") || before(3) == UInt8(ascii: "%")
            || before(1) == UInt8(ascii: "m") && (0x30...0x39).contains(before(2))
    }

    /// The user and password of a URL, after its scheme.
    private func userInfo(after word: Range<Int>) -> Range<Int>? {
        guard has(Self.scheme, at: word.upperBound) else { return nil }
        let start = word.upperBound + Self.scheme.count
        var stop = end(from: start) { !Self.authorityEnds[$0] }
        if hasPassword(start..<stop) {
            let limit = min(bytes.count, stop + Self.maximumPasswordRest)
            while stop < limit, bytes[stop] == UInt8(ascii: "/") || !Self.authorityEnds[bytes[stop]] { stop += 1 }
        }
        return bytes[start..<stop].lastIndex(of: UInt8(ascii: "@")).map { start..<$0 }
    }

    /// Whether a URL's authority has a colon that belongs neither to a port nor to an IPv6 address.
    private func hasPassword(_ authority: Range<Int>) -> Bool {
        guard let colon = bytes[authority].firstIndex(of: UInt8(ascii: ":")) else { return false }
        let portEnd = end(from: colon + 1) { (0x30...0x39).contains($0) }
        return bytes[authority.lowerBound] != UInt8(ascii: "[") && portEnd < authority.upperBound
    }

    /// The body of a private key in the PEM format, whose end may be cut off.
    private func privateKey(at word: Range<Int>) -> Range<Int>? {
        guard has(Self.keyStart, at: word.lowerBound) else { return nil }
        let header = max(done, word.lowerBound - 16)..<word.lowerBound
        guard !header.contains(where: { has(Self.keyEnd, at: $0) }) else { return nil }
        let start = word.lowerBound + Self.keyStart.count
        return start..<((start..<bytes.count).first { has(Self.keyEnd, at: $0) } ?? bytes.count)
    }

    // MARK: - Secrets that have a name

    /// A count such as `tokens` is no label.
    func label(_ word: Range<Int>) -> Label? {
        if word.count == 3, word.lowerBound > 0 {
            return Self.keyParameters.contains { has($0, at: word.lowerBound - 1) } ? .other : nil
        }
        guard word.count >= Self.token.count else { return nil }
        if isSecretVariable(word) { return .other }
        if ends(word, with: Self.token) { return .token }
        return Self.labels[bytes[word.upperBound - 1] | 0x20].contains { ends(word, with: $0) } ? .other : nil
    }

    /// An environment variable such as `DB_PASS`, unless a sentence only mentions it.
    private func isSecretVariable(_ word: Range<Int>) -> Bool {
        Self.variableEnds.contains { word.count > $0.count && has($0, at: word.upperBound - $0.count) }
            && (word.upperBound == bytes.count || "=\"'".utf8.contains(bytes[word.upperBound]))
    }

    /// The `x` in `password: x`, `"token": "x"` and `Authorization: Bearer x`.
    private func value(after word: Range<Int>) -> Range<Int>? {
        guard let label = label(word) else { return nil }
        var start = literal(after: word) ?? end(from: word.upperBound) { Self.separators[$0] }
        guard start > word.upperBound else { return nil }
        let next = start..<end(from: start) { Self.word[$0] }
        // Another label, such as `Bearer`, gets its own turn.
        if self.label(next) != nil, next.upperBound < bytes.count,
            " :=".utf8.contains(bytes[next.upperBound]) || bytes[start] == UInt8(ascii: "-")
        {
            return nil
        }
        if next.count == Self.basic.count, ends(next, with: Self.basic) {
            start = end(from: next.upperBound) { $0 == UInt8(ascii: " ") }
        }
        guard !has(Self.mark, at: start) else { return nil }
        let opening = bytes[start - 1]
        if Self.quotes[opening], start > word.upperBound + 1 { return start..<endOfLiteral(from: start) }
        let value = start..<end(from: start) { !Self.valueEnds[$0] }
        let isSentence =
            label == .token && word.count == Self.token.count && opening == UInt8(ascii: " ")
            && start == word.upperBound + 1 && value.count < 16 && bytes[value].allSatisfy { Self.prose[$0] }
        return isSentence ? nil : value
    }

    /// The first byte in the string literal that follows a label, as Python and JavaScript print it: `'--password', 'x'`,
    /// `password=b'x'`, `'token' => 'x'`, `'token': ['x']` or `secret=SecretStr('x')`.
    private func literal(after word: Range<Int>) -> Int? {
        let limit = min(bytes.count, word.upperBound + Self.maximumGap)
        var at = end(from: word.upperBound) { $0 == UInt8(ascii: "\\") }
        guard at < limit else { return nil }
        if Self.quotes[bytes[at]] {
            // Messages put commands and the names of fields in backticks.
            guard bytes[at] != UInt8(ascii: "`") else { return nil }
            at += 1
        }
        var isAssigned = false
        while at < limit, !Self.quotes[bytes[at]] {
            if Self.punctuation[bytes[at]] {
                // In `'token': [], 'next': …`, the value has ended.
                if isAssigned, bytes[at] == UInt8(ascii: ",") { return nil }
                isAssigned = isAssigned || ":=,(".utf8.contains(bytes[at])
                at += 1
                continue
            }
            // The only words before the quote are the name of a type, and a prefix such as `b`.
            guard let next = (at..<limit).first(where: { !Self.alphanumeric[bytes[$0]] }), next > at else { return nil }
            let isPrefix =
                next == at + 1 && "bruf".utf8.contains(bytes[at])
                && (Self.quotes[bytes[next]] || bytes[next] == UInt8(ascii: "\\"))
            guard isPrefix || bytes[next] == UInt8(ascii: "(") else { return nil }
            isAssigned = true
            at = next
        }
        guard at < limit, isAssigned else { return nil }
        let start = at + (has([bytes[at], bytes[at]], at: at + 1) ? 3 : 1)
        // In `"invalid token", "type": …`, the literal is the name of the next field.
        return has([UInt8(ascii: ":")], at: endOfLiteral(from: start) + 1)
            && bytes[word.upperBound..<at].contains(UInt8(ascii: ",")) ? nil : start
    }

    /// The position of the closing quote, or the end of the line. A literal inside another has escaped quotes.
    private func endOfLiteral(from start: Int) -> Int {
        let (quote, isNested) = (bytes[start - 1], bytes[start - 2] == UInt8(ascii: "\\"))
        var at = start
        while at < bytes.count, bytes[at] != quote, bytes[at] != UInt8(ascii: "\n") {
            at += bytes[at] == UInt8(ascii: "\\") && !isNested ? 2 : 1
        }
        return min(at, bytes.count)
    }

    // MARK: - Bytes

    private func end(from start: Int, while matches: (UInt8) -> Bool) -> Int {
        var at = start
        while at < bytes.count, matches(bytes[at]) { at += 1 }
        return at
    }

    private func has(_ text: [UInt8], at start: Int) -> Bool {
        start + text.count <= bytes.count && text.indices.allSatisfy { bytes[start + $0] == text[$0] }
    }

    /// Ignores the case of letters.
    private func ends(_ word: Range<Int>, with text: [UInt8]) -> Bool {
        word.count >= text.count
            && text.indices.allSatisfy { bytes[word.upperBound - text.count + $0] | 0x20 == text[$0] | 0x20 }
    }
}

private struct ByteSet {
    private var members = [Bool](repeating: false, count: 256)

    init(_ characters: String, and range: ClosedRange<UInt8>? = nil) {
        for byte in Array(characters.utf8) + (range.map(Array.init) ?? []) { members[Int(byte)] = true }
    }

    subscript(byte: UInt8) -> Bool { members[Int(byte)] }
}

/// Words that are grouped by their first or last byte.
private struct Patterns {
    private var groups = [[[UInt8]]](repeating: [], count: 256)

    init(_ words: String, by key: ([UInt8]) -> UInt8?) {
        for word in words.split(separator: " ").map({ Array($0.utf8) }) { groups[Int(key(word) ?? 0)].append(word) }
    }

    subscript(byte: UInt8) -> [[UInt8]] { groups[Int(byte)] }
}
