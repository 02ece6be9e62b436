import JSON

/// Operations on JSON merge patches (RFC 7396), beyond `JSONValue.merging`.
extension JSONValue {
    /// The members of an object that a patch merges with. Nil for a value that it replaces whole.
    var mergedMembers: [(key: String, value: JSONValue)]? {
        guard case .object(let members) = self, !isBlobReference else { return nil }
        return members
    }

    private var membersByName: [Name: JSONValue] {
        Dictionary((mergedMembers ?? []).map { (Name($0.key), $0.value) }) { $1 }
    }

    /// This patch without the parts that a later one replaces; nil if nothing is left.
    func outlasting(_ later: JSONValue) -> JSONValue? {
        guard later.mergedMembers != nil else { return .none }
        guard let members = mergedMembers, !members.isEmpty else { return self }
        let changes = later.membersByName
        let rest = members.compactMap { key, value -> (key: String, value: JSONValue)? in
            guard let change = changes[Name(key)] else { return (key, value) }
            return value.outlasting(change).map { (key, $0) }
        }
        return rest.isEmpty ? .none : .some(.object(rest))
    }

    /// The parts of this patch that a later one gives another value; nil if there are none.
    func contradicted(by later: JSONValue) -> JSONValue? {
        guard let members = mergedMembers, later.mergedMembers != nil else { return means(later) ? .none : .some(self) }
        let changes = later.membersByName
        let lost = members.compactMap { key, value -> (key: String, value: JSONValue)? in
            guard let change = changes[Name(key)] else { return nil }
            return value.contradicted(by: change).map { (key, $0) }
        }
        return lost.isEmpty ? .none : .some(.object(lost))
    }
}
