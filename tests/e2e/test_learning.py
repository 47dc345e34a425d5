import pytest

from tests.e2e.learning import check_a_draft_model_is_fine_tuned

pytestmark = pytest.mark.e2e


async def test_a_draft_model_is_fine_tuned_served_to_its_tenant_and_rolled_back(tmp_path):
    await check_a_draft_model_is_fine_tuned(tmp_path)
