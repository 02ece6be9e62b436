/// The parts of a request besides its body, percent-decoded.
package struct RequestParameters: Sendable {
    package enum Place: String, CaseIterable, Sendable { case path, query, header }

    /// Values by name, in the order of their names. A request has few, so a list is faster than a dictionary.
    package struct Values: Equatable, Sendable, ExpressibleByDictionaryLiteral {
        package typealias Entry = (name: String, value: String)

        package private(set) var entries: [Entry] = []

        package init() {}

        package init(dictionaryLiteral entries: (String, String)...) { self.init(joining: entries) }

        /// Joins the values of a repeated name with commas, in their order.
        package init(joining given: [Entry]) {
            entries.reserveCapacity(given.count)
            for entry in given.sorted(by: { Name($0.name) < Name($1.name) }) {
                if entries.last?.name.isSame(as: entry.name) == true {
                    entries[entries.count - 1].value += "," + entry.value
                } else {
                    entries.append(entry)
                }
            }
        }

        package var isEmpty: Bool { entries.isEmpty }

        package subscript(name: String) -> String? {
            get { index(of: name).map { entries[$0].value } }
            set {
                if let old = index(of: name) { entries.remove(at: old) }
                guard let newValue else { return }
                // Leave room for a second value, as in a path with two parameters.
                entries.reserveCapacity(2)
                entries.append((name, newValue))
                var at = entries.count - 1
                while at > 0, Name(name) < Name(entries[at - 1].name) {
                    entries.swapAt(at, at - 1)
                    at -= 1
                }
            }
        }

        package mutating func removeValue(forKey name: String) -> String? {
            index(of: name).map { entries.remove(at: $0).value }
        }

        private func index(of name: String) -> Int? { entries.firstIndex { $0.name.isSame(as: name) } }

        package static func == (a: Self, b: Self) -> Bool { a.entries.elementsEqual(b.entries, by: ==) }
    }

    package var path = Values()
    /// Several values for one name are joined with commas.
    package var query = Values()
    /// The headers that the route declares, by their declared names.
    package var headers = Values()

    package init() {}

    package var isEmpty: Bool { path.isEmpty && query.isEmpty && headers.isEmpty }

    package subscript(place: Place) -> Values {
        get {
            switch place {
            case .path: path
            case .query: query
            case .header: headers
            }
        }
        set {
            switch place {
            case .path: path = newValue
            case .query: query = newValue
            case .header: headers = newValue
            }
        }
    }
}
