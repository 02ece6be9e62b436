/// An invalid command line, with a message for the user.
struct UsageError: Error {
    let text: String
    init(_ text: String) { self.text = text }
}

/// A command-line parser. Each accessor removes the arguments that it reads, and returns nil if its option is absent.
struct Arguments {
    private var rest: [String]

    init(_ words: [String]) { rest = words }

    mutating func word() -> String? { rest.isEmpty ? nil : rest.removeFirst() }

    /// Reads the next argument as the name of a scenario.
    mutating func scenario() throws(UsageError) -> any Scenario.Type {
        guard let name = word(), !name.hasPrefix("-") else {
            throw UsageError("the name of a scenario is missing; `simulate list` shows them")
        }
        if let scenario = Scenarios.named(name) { return scenario }
        let words = name.split(separator: "-").filter { $0.count > 3 }
        let similar = Scenarios.all.map { $0.name }.filter { known in words.contains { known.contains($0) } }.prefix(5)
        let hint = similar.isEmpty ? "" : " Similar names are \(similar.joined(separator: ", "))."
        throw UsageError("there is no scenario \"\(name)\".\(hint) `simulate list` shows all of them")
    }

    /// Reads the value of an option as the name of a scenario.
    mutating func named(_ option: String) throws(UsageError) -> (any Scenario.Type)? {
        guard let place = rest.firstIndex(of: option) else { return nil }
        var value = Arguments(Array(rest[(place + 1)...].prefix(1)))
        let scenario = try value.scenario()
        rest.removeSubrange(place...place + 1)
        return scenario
    }

    mutating func flag(_ name: String) -> Bool {
        guard let place = rest.firstIndex(of: name) else { return false }
        rest.remove(at: place)
        return true
    }

    mutating func text(_ name: String) throws(UsageError) -> String? {
        guard let place = rest.firstIndex(of: name) else { return nil }
        guard place + 1 < rest.count, !rest[place + 1].hasPrefix("-") else {
            throw UsageError("\(name) needs a value")
        }
        let word = rest[place + 1]
        rest.removeSubrange(place...place + 1)
        return word
    }

    mutating func plan(_ name: String) throws(UsageError) -> Plan? {
        guard let text = try text(name) else { return nil }
        return try Plan(text: text)
    }

    mutating func number(_ name: String, _ range: ClosedRange<UInt64> = 1...(1 << 62)) throws(UsageError) -> UInt64? {
        guard let place = rest.firstIndex(of: name) else { return nil }
        guard place + 1 < rest.count, let number = UInt64(rest[place + 1]), range.contains(number) else {
            let expected =
                range.upperBound < 1 << 62 ? "an integer from \(range.lowerBound) to \(range.upperBound)" : nil
            throw UsageError(
                "\(name) needs \(expected ?? "a positive integer"), as in \(name) \(max(range.lowerBound, 3))")
        }
        rest.removeSubrange(place...place + 1)
        return number
    }

    mutating func count(_ name: String, _ range: ClosedRange<UInt64>) throws(UsageError) -> Int? {
        try number(name, range).map { Int($0) }
    }

    /// Reads `--jobs`, the number of parallel runs.
    mutating func jobs() throws(UsageError) -> Int { try count("--jobs", 1...1_024) ?? Terminal.processors }

    /// Throws if any argument has not been read.
    func end() throws(UsageError) {
        if let word = rest.first { throw UsageError("unexpected argument \"\(word)\"") }
    }
}
