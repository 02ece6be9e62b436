import JSON

extension JSONRecord {
    /// Reads a configuration file. Unknown keys, wrong types and values outside their limits are refused by name.
    package init(file bytes: [UInt8]) throws(Problem) {
        let json: JSONValue
        do throws(JSONValue.Malformed) { json = try JSONValue(bytes) } catch { throw Problem("\(error)") }
        do throws(NodeError) { try self.init(json: json) } catch { throw Problem(error.problem) }
    }
}
