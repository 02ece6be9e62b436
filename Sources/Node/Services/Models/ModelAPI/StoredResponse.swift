import JSON

/// The id of a response that a provider stores, as clients see it: the provider's id, `_hypha`, and hexadecimal fields.
///
/// The id names its server, so any node can route the next turn, and no table has to be replicated or to expire.
package struct StoredResponseID: Equatable, Sendable, CustomStringConvertible {
    package static let maximumBytes = 2_048
    private static let marker = "_hypha"

    /// The id at the provider.
    package let original: String
    /// A value of `Announcement.servers`.
    package let server: Name
    /// The name that the client has requested.
    package let model: Name
    /// Binds the id to the `ResponseAccount` of its creator.
    package var signature: UInt64 = 0

    /// Returns nil unless `original` is safe as a segment of a path.
    package init?(original: String, server: Name, model: Name) {
        func isSafe(_ byte: UInt8) -> Bool {
            (97...122).contains(byte | 32) || (48...57).contains(byte) || "_-=+.:".utf8.contains(byte)
        }
        guard (1...1_024).contains(original.utf8.count), original.utf8.allSatisfy(isSafe), !original.hasPrefix(".")
        else { return nil }
        (self.original, self.server, self.model) = (original, server, model)
    }

    /// Returns nil for an id that no gateway has written.
    package init?(_ text: String) {
        let bytes = Array(text.utf8.prefix(Self.maximumBytes))
        guard let start = bytes.lastIndex(of: UInt8(ascii: "_")), bytes[start...].starts(with: Self.marker.utf8)
        else { return nil }
        let fields = bytes[start...].dropFirst(Self.marker.utf8.count)
        let digits = fields.compactMap { JSONScanner.digit($0).map { UInt8($0) } }
        guard digits.count == fields.count, digits.count % 2 == 0 else { return nil }
        let name = stride(from: 32, to: digits.count, by: 2).map { digits[$0] << 4 | digits[$0 + 1] }
        guard RequestedModel.nameBytes.contains(name.count), name.allSatisfy({ $0 >= 32 }),
            let model = String(validating: name, as: UTF8.self)
        else { return nil }
        self.init(
            original: String(decoding: bytes[..<start], as: UTF8.self), server: Name(bytes: fields.prefix(16)),
            model: Name(model))
        signature = digits[16..<32].reduce(0) { $0 << 4 | UInt64($1) }
    }

    package var description: String {
        var bytes = Array((original + Self.marker + server.text).utf8)
        bytes.append(hex: signature, digits: 16)
        for byte in model.text.utf8 { bytes += [JSONText.hexDigit(byte >> 4), JSONText.hexDigit(byte & 15)] }
        return String(decoding: bytes, as: UTF8.self)
    }
}

/// The caller to which a stored response belongs.
package struct ResponseAccount: JSONRecord {
    /// The tenant's secrets, in hexadecimal digits. The first one signs ids, and the others are from before a rotation. A
    /// cluster without a key has none.
    package var secrets: [String] = []
    package var tenant: Name?
    /// The subject of the caller's credential.
    package var subject = ""

    package static let fields: [JSONField<Self>] = [
        .field("secrets", \.secrets, .list(of: .text)), .ifSet("tenant", \.tenant, .name),
        .field("subject", \.subject, .text),
    ]

    package init() {}
}

/// A request to read or delete a stored response. Providers do not bill it.
package struct ResponseLookup: JSONRecord {
    package enum Action: String, CaseIterable, Sendable {
        case retrieve, delete
        case listInput = "list_input"

        package var method: Method { self == .delete ? .delete : .get }

        /// The path after `/v1`.
        package func path(of id: String) -> String { "/responses/\(id)" + (self == .listInput ? "/input_items" : "") }
    }

    package var action = Action.retrieve
    /// A `StoredResponseID`.
    package var id = ""
    /// Percent-encoded, as `NAME=VALUE`.
    package var parameters: [String] = []

    package static let fields: [JSONField<Self>] = [
        .required("action", \.action, .choice), .required("id", \.id, .text),
        .field("parameters", \.parameters, .list(of: .text)),
    ]

    package init() {}
}
