/// The fields of a request that belong to the resource, but that only another route can change, such as the members of a
/// chat.
///
/// A client that sends back a resource includes them. Unlike `JSONField.readOnly` fields they are not discarded, because
/// the client may have edited one and would take a success for the change. The handler calls `check` with the resource.
package struct FixedFields: Sendable {
    fileprivate var given: [(name: String, value: JSONValue)] = []

    package init() {}

    /// Throws 409 if a field of the request differs from the resource.
    ///
    /// - Parameter advice: How to change such a field, as an imperative clause.
    package func check(
        against resource: @autoclosure () throws -> JSONValue, advice: String
    ) throws(NodeError) {
        guard !given.isEmpty else { return }
        let current: JSONValue
        do { current = try resource() } catch { throw NodeError(error) }
        guard let changed = given.first(where: { !$0.value.means(current[$0.name] ?? .null) }) else { return }
        throw .conflict(
            "\(changed.name) differs from the current value, which this request cannot change; leave it out, or \(advice)"
        )
    }
}

extension JSONField {
    package static func fixed(_ names: [String], _ path: Path<FixedFields>) -> Self {
        Self(
            parts: names.map { name in
                Part(
                    name: name, role: .echo,
                    read: { value, _, record in record[keyPath: path].given.append((name, value)) })
            })
    }
}
