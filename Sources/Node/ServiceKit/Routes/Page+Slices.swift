import Engine
import JSON

extension Paging {
    /// The items that one iteration of the event loop adds to a long page.
    static let itemsPerSlice = 2_000
}

extension Page where Position: Sendable {
    /// Builds a page in *slices*, one in each iteration of the event loop, so that other clients go on meanwhile.
    ///
    /// A slice is a shorter page, which `list` builds. The slices are joined as if the client had followed their cursors, so
    /// the cost of `list` must follow its `limit`, and not the number of items before its cursor.
    package func inSlices<Body>(
        _ tx: borrowing Transaction,
        _ list: @escaping @Sendable (Page, borrowing Transaction) throws(NodeError) -> Response<Body>
    ) throws(NodeError) -> Response<Body> {
        guard limit > Paging.itemsPerSlice, tx.call.canBuildInSlices else { return try list(self, tx) }
        let page = SlicedPage(self) { (page, tx) throws(NodeError) in try list(page, tx).outcome }
        return Response(outcome: try page.addSlice(tx))
    }
}

/// A page that has some of its slices. Only the core's thread uses it.
private final class SlicedPage<Position: JSONRepresentable & Sendable>: @unchecked Sendable {
    typealias List = @Sendable (Page<Position>, borrowing Transaction) throws(NodeError) -> Outcome

    /// Enough for any page that fits into the budget of one request.
    private static var maximumSteps: Int { 2 * Meter.stepsPerUnit }
    private static var timeLimitMs: Int { 60_000 }

    private let list: List
    /// The cursor and the limit of the items that are still missing.
    private var rest: Page<Position>
    /// The head of the last slice, and a JSON array of all items so far.
    private var head = Reply(status: 200)
    private var body: [UInt8] = []
    private var steps = 0

    init(_ page: Page<Position>, _ list: @escaping List) { (rest, self.list) = (page, list) }

    /// If it throws to wait for the archive, nothing has changed.
    func addSlice(_ tx: borrowing Transaction) throws(NodeError) -> Outcome {
        var slice = rest
        slice.limit = min(rest.limit, Paging.itemsPerSlice)
        slice.maximumBytes -= body.count
        let stepsBefore = tx.meter.total
        let outcome = try list(slice, tx)
        guard case .reply(let head, let items) = outcome else { return outcome }
        self.head = head
        append(items)
        steps += tx.meter.total - stepsBefore
        (rest.limit, rest.cursor) = (rest.limit - slice.limit, head.cursor.flatMap(Page.position(ofCursor:)))
        guard rest.cursor != nil, rest.limit > 0, body.count < rest.maximumBytes, steps < Self.maximumSteps else {
            // With a second reference, the reaction would copy the body.
            return .reply(head, body: exchange(&body, with: []))
        }
        // Growing would copy the body in one piece. Memory that stays unused costs nothing.
        body.reserveCapacity(2 * rest.maximumBytes)
        var wait = Outcome.Wait(keys: [], ms: Self.timeLimitMs, isLongPoll: false) {
            .reply(self.head, body: self.body)
        }
        (wait.retryAt, wait.pool) = (tx.now, .slices)
        wait.next = { (tx) throws(NodeError) in try self.addSlice(tx) }
        return .wait(wait)
    }

    private func append(_ items: [UInt8]) {
        guard body.count > "[]".utf8.count else { return body = items }
        guard items.count > "[]".utf8.count else { return }
        body[body.count - 1] = UInt8(ascii: ",")
        body += items.dropFirst()
    }
}
