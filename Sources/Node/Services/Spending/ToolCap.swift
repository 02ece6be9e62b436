import ModelAPI

/// Chooses the number of calls of hosted tools to reserve for. A number below the request's own becomes its cap.
package enum ToolCap {
    /// A capped request takes this part of a budget, so that others can run beside it. A request without a limit may
    /// exceed the assumed number, so it passes unchanged only if the budget could pay that many times over.
    private static let parts = 4

    /// `fits` says whether the budgets could pay for a number of calls if all running calls were refunded.
    package static func calls(of loop: GatewayFrame.ToolLoop, fits: (Int) -> Bool) -> Int {
        switch loop.limit {
        case .fixed: loop.calls
        case .requested where fits(loop.calls): loop.calls
        case .requested, .assumed: max(1, LengthCap.longest(upTo: parts * loop.calls, where: fits) / parts)
        }
    }
}
