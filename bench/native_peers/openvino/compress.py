"""``compress.py BITS SOURCE TARGET`` quantises an export without calibration data. Runs in OpenVINO's environment."""

import shutil
import sys

import nncf
import openvino


def main(bits: str, source: str, target: str) -> None:
    mode = {"8": nncf.CompressWeightsMode.INT8_ASYM, "4": nncf.CompressWeightsMode.INT4_SYM}[bits]
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("openvino_model.*"))
    model = openvino.Core().read_model(f"{source}/openvino_model.xml")
    # A small model's width need not be a multiple of the default group of 128 weights.
    advanced = nncf.AdvancedCompressionParameters(group_size_fallback_mode=nncf.GroupSizeFallbackMode.ADJUST)
    compressed = nncf.compress_weights(model, mode=mode, advanced_parameters=advanced)
    # As optimum-intel does, let a quantised model use the runtime's default KV cache, of 8 bits.
    options = compressed.get_rt_info("runtime_options").value
    options.pop("KV_CACHE_PRECISION", None)
    compressed.set_rt_info(options, "runtime_options")
    openvino.save_model(compressed, f"{target}/openvino_model.xml", compress_to_fp16=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
