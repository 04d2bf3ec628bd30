// What the operations of a graph would take on a real card.
//
// The prices are those of pxd/planning/speed.py, applied to each node. Two changes favor small
// batches: they touch only a part of the experts, and read dense weights once.

#include <algorithm>

#include "ggml-backend-impl.h"
#include "ggml-impl.h"

struct Prices {
    double flops = 0;
    double bandwidth = 0;       // bytes per second
    double host_bandwidth = 0;  // of the RAM
    bool uploads_experts = true;  // An RPC server does not mark its buffers as weights.
    bool converts_kv = false;     // as CUDA does; see `of_converting`

    // Returns the seconds of a node that the card computes or, with `on_host`, the CPU.
    double of(const ggml_tensor *node, bool on_host) const {
        if (ggml_is_empty(node)) return 0;
        if (node->op == GGML_OP_MUL_MAT_ID) return of_experts(node, on_host);
        if (node->op == GGML_OP_FLASH_ATTN_EXT) return of_attention(node) + of_converting(node);
        if (node->op != GGML_OP_MUL_MAT) return 0;
        const ggml_tensor *weights = node->src[0];
        double seconds = of_reading(ggml_nbytes(weights), on_host);
        return on_host ? seconds : seconds + 2.0 * weights->ne[0] * ggml_nelements(node) / flops;
    }

    // Returns the seconds of a copy within the card: a launch, a read and a write.
    double of_copy(const ggml_tensor *source) const {
        return 5e-6 + of_reading(2.0 * ggml_nbytes(source), false);
    }

    // Returns the seconds of a copy to the host. The driver stages one into pageable memory, which
    // halves its speed. These prices are assumed, too.
    double of_transfer(double bytes, bool is_pinned) const {
        return 10e-6 + (is_pinned ? 1 : 2) * bytes / PCIE_BYTES_PER_S;
    }

    // Returns the seconds of a node of a sampler. These prices are assumed, not fitted: a launch for
    // each kernel, and for top-k a radix sort, which moves keys and indices four times.
    double of_sampling(const ggml_tensor *node) const {
        bool is_computed = node->flags & GGML_TENSOR_FLAG_COMPUTE;
        if (!is_computed || ggml_op_is_empty(node->op)) return 0;
        if (node->op != GGML_OP_TOP_K && node->op != GGML_OP_ARGSORT) return of_copy(node);
        return 8 * of_copy(node->src[0]);
    }

  private:
    static constexpr double BANDWIDTH_EFFICIENCY = 0.75;
    static constexpr double PCIE_BYTES_PER_S = 28e9;
    static constexpr double EXPERT_LAUNCH_S = 40e-6 / 3;  // A layer has three products.
    static constexpr int MIN_PREFILL_TOKENS = 32;

    double of_reading(double bytes, bool on_host) const {
        return bytes / (on_host ? host_bandwidth : bandwidth) / BANDWIDTH_EFFICIENCY;
    }

    double of_experts(const ggml_tensor *node, bool on_host) const {
        const ggml_tensor *weights = node->src[0];
        double picks = double(node->ne[1]) * node->ne[2];
        // Some experts are more popular than others: 64 tokens touch two thirds of Qwen's 256.
        double bytes = ggml_nbytes(weights) * picks / (picks + weights->ne[2]);
        if (on_host || node->ne[2] < MIN_PREFILL_TOKENS) {
            return EXPERT_LAUNCH_S + of_reading(bytes, on_host);
        }
        // 2.5 on the experts alone is the planner's 1.6 on their whole layer.
        double operations = 2.5 * 2 * weights->ne[0] * weights->ne[1] * picks;
        double seconds = 3 * bytes / bandwidth + operations / flops;
        bool was_uploaded = weights->buffer->usage != GGML_BACKEND_BUFFER_USAGE_WEIGHTS;
        return uploads_experts && was_uploaded ? seconds + bytes / PCIE_BYTES_PER_S : seconds;
    }

    // CUDA's MMA kernel first converts its whole view of quantized K and V to 16 bits, other
    // sequences' cells too (`launch_fattn`). Only up to two queries without a list of rows get
    // another kernel (`ggml_cuda_get_best_fattn_kernel`). The planner does not have this price.
    double of_converting(const ggml_tensor *node) const {
        const ggml_tensor *keys = node->src[1];
        bool has_row_list = node->src[5];
        bool uses_mma = has_row_list || node->src[0]->ne[1] > 2;
        if (!converts_kv || !uses_mma || !ggml_is_quantized(keys->type)) return 0;
        int64_t values = ggml_nelements(keys) + ggml_nelements(node->src[2]);
        return of_reading(ggml_row_size(keys->type, values) + values * sizeof(ggml_fp16_t), false);
    }

    double of_attention(const ggml_tensor *node) const {
        const ggml_tensor *queries = node->src[0];
        const ggml_tensor *keys = node->src[1];
        // The keys may be those of the whole pool. The mask has the cells that are read.
        const ggml_tensor *mask = node->src[3];
        double cells = mask ? mask->ne[0] : keys->ne[1];
        double cell_bytes = 2 * ggml_row_size(keys->type, keys->ne[0]) * keys->ne[2];
        double attended = cells - queries->ne[1] / 2;
        double operations = 4 * 4 * ggml_nelements(queries) * attended;
        return std::max(of_reading(cells * cell_bytes * queries->ne[3], false), operations / flops);
    }
};
