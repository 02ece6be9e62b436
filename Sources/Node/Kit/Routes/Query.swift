import JSON

/// A query parameter is not what it should be.
package struct BadQuery: Error {
    package let message: String

    package init(message: String) { self.message = message }
}

/// The parameters of a query, decoded.
package struct Query: Sendable {
    /// The value by name; several for one name have commas between them.
    private var values: [String: String] = [:]
    /// Names that stand more than once.
    package let repeated: Set<String>

    /// The default and the largest number of entries of a list.
    package static let defaultLimit = 100
    package static let maximumLimit = 100_000

    package init(_ values: [String: String], repeated: Set<String> = []) {
        (self.values, self.repeated) = (values, repeated)
    }

    /// The names of all parameters.
    package var names: some Collection<String> { values.keys }

    package subscript(name: String) -> String? { values[name] }

    /// Which part of a list is wanted.
    package func page(default limit: Int = defaultLimit) throws(BadQuery) -> PageRequest {
        guard let text = values["limit"] else { return PageRequest(limit: limit, before: values["before"]) }
        guard let wanted = Int(text), wanted > 0 else {
            throw refusal("limit", "a whole number from 1 to \(Self.maximumLimit)", text)
        }
        return PageRequest(limit: min(wanted, Self.maximumLimit), before: values["before"])
    }

    /// A whole number from 1 on; nil if it is not given.
    package func number(_ name: String) throws(BadQuery) -> Int? {
        guard let text = values[name] else { return nil }
        guard let number = Int(text), number > 0 else { throw refusal(name, "a whole number from 1 on", text) }
        return number
    }

    /// How long a request may wait, in milliseconds.
    package static let waits = 0...600_000

    /// How long to wait (`wait_ms`), in milliseconds.
    package func waitMs(default standard: Int = 0) throws(BadQuery) -> Int {
        guard let text = self["wait_ms"] else { return standard }
        guard let ms = Int(text), Self.waits.contains(ms) else {
            throw refusal("wait_ms", "a whole number from 0 to 600000", text)
        }
        return ms
    }

    /// Yes or no, as Python and others write it.
    package func flag(_ name: String, default value: Bool) throws(BadQuery) -> Bool {
        switch self[name]?.lowercased() {
        case nil, "": return value
        case "true", "1": return true
        case "false", "0": return false
        case let other?: throw refusal(name, "true or false", other)
        }
    }

    /// Who connects.
    package func agent() throws(BadQuery) -> String? {
        guard let agent = values["agent"] else { return nil }
        guard (1...1_024).contains(agent.utf8.count) else { throw refusal("agent", "1 to 1024 bytes", agent) }
        return agent
    }

    package func strength() throws(BadQuery) -> Double? {
        guard let text = values["min_strength"] else { return nil }
        // `Double` reads hexadecimal too, which nobody means here.
        guard text.utf8.allSatisfy({ "0123456789.eE+-".utf8.contains($0) }), let value = Double(text), value >= 0,
            value <= 1
        else {
            throw refusal("min_strength", "a number from 0 to 1", text)
        }
        return value
    }

    package func moment() throws(BadQuery) -> UInt64? {
        guard let text = values["at"] else { return nil }
        guard let value = UInt64(text), value < 1 << 47 else {
            throw refusal("at", "milliseconds since 1970-01-01 UTC", text)
        }
        return value
    }

    package func refusal(_ name: String, _ expected: String, _ found: String) -> BadQuery {
        BadQuery(
            message: "Validation error: query parameter \(name): expected \(expected), found \"\(found.prefix(64))\"")
    }
}

/// Which part of a list is wanted.
package struct PageRequest: Sendable {
    /// At most so many.
    package var limit: Int
    /// Only what is older than this event id, stamp or ISO 8601 time; nil from the newest on.
    package var before: String?

    /// A page of at most `limit`, older than `before`.
    package init(limit: Int, before: String? = nil) {
        self.limit = limit
        self.before = before
    }
}
