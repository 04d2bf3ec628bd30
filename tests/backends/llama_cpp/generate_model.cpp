// Writes a model with random weights, with the code of llama.cpp's tests/test-llama-archs.cpp.
//
//   generate_model                               lists the architectures
//   generate_model ARCHITECTURE MIN_LAYERS FILE  writes one
//
// That program's models have about two layers, so this one repeats their pattern.

#define main unused_main
#include "tests/test-llama-archs.cpp"
#undef main

static void repeat_layers(gguf_context * settings, llm_arch arch, uint32_t min_layers) {
    const std::string count_key = llama_arch_kv_name(arch, LLM_KV_BLOCK_COUNT);
    const uint32_t period = gguf_get_val_u32(settings, gguf_find_key(settings, count_key.c_str()));
    const uint32_t repeats = (min_layers + period - 1) / period;
    gguf_context_ptr changes(gguf_init_empty());
    gguf_set_val_u32(changes.get(), count_key.c_str(), period * repeats);
    for (int64_t id = 0; id < gguf_get_n_kv(settings); id++) {
        const char * key = gguf_get_key(settings, id);
        const bool is_per_layer = gguf_get_kv_type(settings, id) == GGUF_TYPE_ARRAY &&
            gguf_get_arr_n(settings, id) == period && !strstr(key, ".ple.") && !strstr(key, "sections");
        if (is_per_layer) {
            const gguf_type type = gguf_get_arr_type(settings, id);
            const size_t item_size = type == GGUF_TYPE_BOOL ? 1 : 4;
            std::string values;
            for (uint32_t i = 0; i < repeats; i++) {
                values.append((const char *) gguf_get_arr_data(settings, id), period * item_size);
            }
            gguf_set_arr_data(changes.get(), key, type, values.data(), period * repeats);
        }
    }
    gguf_set_kv(settings, changes.get());
}

// That program's indexers take all keys, and most of its routers all experts.
static void force_choices(gguf_context * settings, llm_arch arch) {
    const auto limit = [&](llm_kv name, uint32_t min, uint32_t max) {
        const std::string key = llama_arch_kv_name(arch, name);
        if (const int64_t id = gguf_find_key(settings, key.c_str()); id >= 0) {
            gguf_set_val_u32(settings, key.c_str(), std::clamp(gguf_get_val_u32(settings, id), min, max));
        }
    };
    limit(LLM_KV_ATTENTION_INDEXER_TOP_K, 0, 16);
    limit(LLM_KV_ATTENTION_INDEXER_CANDIDATE_TOP_K_BLOCKS, 0, 8);
    limit(LLM_KV_EXPERT_COUNT, 4, UINT32_MAX);
    limit(LLM_KV_ATTENTION_VALUE_EXPERT_COUNT, 4, UINT32_MAX);
}

int main(int argc, char ** argv) {
    if (argc != 4) {
        for (llm_arch arch : llama_arch_all()) {
            if (arch_supported(arch) && llama_arch_supports_save(arch)) {
                puts(llama_arch_name(arch));
            }
        }
        return 0;
    }
    // In its makers' archives, each backend is a library of its own.
    if (!ggml_backend_reg_by_name("CPU")) {
        ggml_backend_load_all_from_path(LIBRARY_DIRECTORY);
    }
    const llm_arch arch = llama_arch_from_string(argv[1]);
    gguf_context_ptr settings = get_gguf_ctx(arch, moe_implemented(arch));
    if (arch == LLM_ARCH_GEMMA4) {  // Like the large models, and not like E2B.
        kv_writer writer(arch, settings.get());
        writer.add_kv(LLM_KV_EMBEDDING_LENGTH_PER_LAYER, uint32_t(0));
        writer.add_kv(LLM_KV_ATTENTION_SHARED_KV_LAYERS, uint32_t(0));
    }
    force_choices(settings.get(), arch);
    repeat_layers(settings.get(), arch, std::stoi(argv[2]));
    const size_t seed = 1;
    const float stdev = 0.1f;
    init_normal_pool(seed, stdev);
    llama_model_save_to_file(get_model(settings.get(), nullptr, seed, stdev, {}).get(), argv[3]);
    if (arch == LLM_ARCH_GEMMA4) {  // llama.cpp does not save that 0, but needs it to load.
        ggml_context * tensors = nullptr;
        gguf_context_ptr saved(gguf_init_from_file(argv[3], {false, &tensors}));
        gguf_context_ptr mended(gguf_init_empty());
        gguf_set_kv(mended.get(), saved.get());
        kv_writer(arch, mended.get()).add_kv(LLM_KV_EMBEDDING_LENGTH_PER_LAYER, uint32_t(0));
        for (int64_t id = 0; id < gguf_get_n_tensors(saved.get()); id++) {
            gguf_add_tensor(mended.get(), ggml_get_tensor(tensors, gguf_get_tensor_name(saved.get(), id)));
        }
        gguf_write_to_file(mended.get(), argv[3], false);
    }
}
