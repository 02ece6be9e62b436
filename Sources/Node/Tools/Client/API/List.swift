import JSON

extension Client {
    /// The items of a paged list. Each page is requested when the previous one has been consumed.
    public struct List: AsyncSequence, AsyncIteratorProtocol, Sendable {
        fileprivate let client: Client
        fileprivate var nextPage: Path?
        fileprivate var items: ArraySlice<JSONValue> = []

        /// Returns an iterator that starts at the list's current position.
        public func makeAsyncIterator() -> List { self }

        /// Returns the next item, or nil at the end of the list. Requests another page if necessary.
        public mutating func next() async throws -> JSONValue? {
            while items.isEmpty, let page = try await nextItems() { items = page[...] }
            return items.popFirst()
        }

        /// Returns the next page, which may be empty, or nil at the end of the list.
        package mutating func nextItems() async throws -> [JSONValue]? {
            guard let path = nextPage else { return nil }
            let response = try await client.send(Request(.get, path))
            nextPage = response.nextPage
            return try response.json().elements ?? []
        }

        package var hasMorePages: Bool { nextPage != nil }
    }

    /// Iterates over any list of the API, such as `/api/tasks?status=open`, following its `Link` headers.
    public func list(_ path: Path) -> List { List(client: self, nextPage: path) }
}
